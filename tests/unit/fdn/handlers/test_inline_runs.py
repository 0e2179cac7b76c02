import contextvars

from fdn.handlers.inline_runs import run_inline

VARIABLE: contextvars.ContextVar[object] = contextvars.ContextVar("variable", default="clean")


class Incomparable:
    __hash__ = None  # type: ignore[assignment]

    def __eq__(self, other: object) -> bool:
        raise TypeError


def test_runs_do_not_share_context_and_failures_are_reported():
    seen: list[object] = []
    failures: list[tuple[str, str]] = []

    def handler(number: int) -> None:
        seen.append(VARIABLE.get())
        if number % 2:
            VARIABLE.set(Incomparable())
        if number == 3:
            raise ValueError("three")

    failed = lambda target, error: failures.append((target, str(error)))  # noqa: E731
    assert run_inline(handler, range(6), "t", {"t"}, failed) == 6
    assert seen == ["clean"] * 6
    assert failures == [("t", "three")]
    assert VARIABLE.get() == "clean"


def test_an_inline_run_ends_with_the_service_but_not_with_an_exit():
    served = {"t"}
    assert run_inline(lambda number: served.clear(), [1, 2], "t", served, lambda *_: None) == 1
    assert run_inline(print, [1, 2], "t", served, lambda *_: None) == 0

    def leaves(number: int) -> None:
        raise SystemExit(number)

    assert run_inline(leaves, [1, 2], "t", {"t"}, lambda *_: None) == 2
