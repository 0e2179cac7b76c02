import contextvars
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from fdn.client.codec import ReceivedEnvelope, encode
from fdn.client.handlers import ClientContext, Handler
from fdn.client.scopes import enter
from fdn.client.serving import ClientJob, ServedName
from fdn.errors import BadRequest, ConfigError


def call(function: Any, payload: Any = None, items: Any = None, **meta: Any) -> Any:
    received = ReceivedEnvelope(5, "x", 1, 0, {7: "n1-1", 11: {"h": "1"}}, encode(payload))
    context = contextvars.Context()
    context.run(enter, received.meta)
    return context.run(Handler("x", function).call, ClientJob(ServedName("x", 1), received, 1, 0.0), items)


def test_no_one_and_several_parameters():
    assert call(lambda: 1) == 1
    assert call(lambda order: order, {"a": 1}) == {"a": 1}
    assert call(lambda order=7: order) == 7
    assert call(lambda order: order) is None
    assert call(lambda a, b: (a, b), [1, 2]) == (1, 2)
    assert call(lambda a, b: (a, b), {"b": 2, "a": 1}) == (1, 2)
    assert call(lambda a, b=5: (a, b), [1]) == (1, 5)
    assert call(lambda a, *, b: (a, b), [1, 2]) == (1, 2)


@pytest.mark.parametrize(
    ("function", "payload"),
    [
        (lambda: 1, 5),
        (lambda a, b: 1, 5),
        (lambda a, b: 1, [1]),
        (lambda a, b: 1, [1, 2, 3]),
        (lambda a, b: 1, {"a": 1}),
        (lambda a, b: 1, {"a": 1, "b": 2, "c": 3}),
        (lambda a, b: 1, None),
    ],
)
def test_payloads_that_do_not_fit(function: Any, payload: Any):
    with pytest.raises(BadRequest, match=r"takes|needs|does not fit"):
        call(function, payload)


def test_the_context_is_passed_to_handlers_that_declare_it():
    def handler(order: str, context: ClientContext) -> Any:
        return order, context

    assert call(handler, "a") == ("a", ClientContext("x", "n1-1", {"h": "1"}, 0.0))


def test_streaming_handlers_are_recognized():
    def plain() -> None: ...
    def generator() -> Iterator[int]:
        yield 1

    async def coroutine() -> None: ...
    async def async_generator() -> AsyncIterator[int]:
        yield 1

    class Callable:
        async def __call__(self) -> None: ...

    found = [
        (handler.is_async, handler.is_generator)
        for handler in (Handler("x", each) for each in (plain, generator, coroutine, async_generator, Callable()))
    ]
    assert found == [(False, False), (False, True), (True, False), (True, True), (True, False)]


def test_items_are_passed_to_handlers_that_declare_them():
    def total(start: int, items: Iterator[int]) -> int:
        return start + sum(items)

    def method_total(items: "AsyncIterator[int]") -> str:
        return "read"

    assert Handler("x", total).takes_items
    assert call(total, 1, map(encode, [2, 3])) == 6
    assert Handler("x", method_total).takes_items
    assert not Handler("x", lambda items: 1).takes_items


def test_handlers_that_cannot_serve():
    def two(a: Iterator[int], b: Iterator[int]) -> None: ...
    def unknown(a: "Nonsense") -> None: ...  # type: ignore[name-defined]  # noqa: F821

    for bad in (two, unknown, lambda *args: 1, lambda **kwargs: 1, 5):
        with pytest.raises(ConfigError, match="cannot be served"):
            Handler("x", bad)  # type: ignore[arg-type]
