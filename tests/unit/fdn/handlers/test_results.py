"""What callers and the log get to see of what a handler returned or raised, on whole nodes."""

import asyncio
from typing import Any

import pytest

import fdn
from tests.unit.fdn.handlers.apps import app
from tests.unit.fdn.harness import World, until, virtual


@virtual
async def test_failed_casts_are_logged_once_a_second_and_all_counted(caplog: pytest.LogCaptureFixture):
    async def fails(number: int) -> None:
        raise ZeroDivisionError(f"number {number}")

    def fails_inline(number: int) -> None:
        raise ZeroDivisionError(f"number {number}")

    async with World() as world:
        first, second = await world.cluster(2, app(fails=fails, inline=fails_inline))
        caplog.clear()
        for target in ("fails@n1", "inline@n1"):
            failed = first._dispatcher.stats().failed
            for number in range(100):
                await second.cast(target, number)
            await until(lambda failed=failed: first._dispatcher.stats().failed == failed + 100)  # type: ignore[misc]
        await asyncio.sleep(2)
        await second.cast("fails@n1", 1000)
        await second.cast("fails@n1", "no number")
        await until(lambda: first._dispatcher.stats().failed == 202)
        records = [record for record in caplog.records if "cast(s) failed" in record.getMessage()]
        assert records[0].getMessage() == "1 cast(s) failed, the last to fails: ZeroDivisionError: number 0"
        assert sum(record.failed for record in records) == 202
        assert len(records) < 10  # a first line and a count for each kind


@virtual
async def test_a_value_error_of_a_handler_is_not_taken_for_a_payload_that_does_not_fit(
    caplog: pytest.LogCaptureFixture,
):
    def picky(number: int) -> None:
        raise ValueError(f"{number} is unlucky")

    async with World() as world:
        first, second = await world.cluster(2, app(picky=picky))
        caplog.clear()
        await second.cast("picky@n1", 13)
        await until(lambda: first._dispatcher.stats().failed == 1)
        assert "Traceback" in caplog.text
        assert "ValueError: 13 is unlucky" in caplog.text
        await asyncio.sleep(2)
        caplog.clear()
        await second.cast("picky@n1", "no number")
        await until(lambda: first._dispatcher.stats().failed == 2)
        assert "payload does not fit" in caplog.text


@virtual
async def test_a_result_that_cannot_be_sent_is_a_bad_request():
    class Odd:
        pass

    async def later() -> Any:
        return Odd()

    async with World() as world:
        _, second = await world.cluster(2, app(concurrency=1, inline=lambda: Odd(), later=later, ok=lambda: 1))
        for _ in range(2):
            for target in ("inline@n1", "later@n1", "inline@n2", "later@n2"):
                with pytest.raises(fdn.BadRequest, match="Odd cannot be sent"):
                    await second.call(target)
        assert await second.call("ok@n1") == 1


@virtual
async def test_the_caller_gets_a_reply_whatever_a_handler_raises():
    class Odd(BaseException):
        pass

    class Silent(Exception):
        def __str__(self) -> str:
            raise RuntimeError("no words")

    class Half(fdn.Error):
        def __init__(self) -> None:
            pass  # never calls the base

    kinds: dict[str, BaseException] = {
        "odd": Odd("x"),
        "group": BaseExceptionGroup("several", [Odd("x"), ValueError("y")]),
        "silent": Silent(),
        "half": Half(),
        "cancelled": asyncio.CancelledError(),
        "generator": GeneratorExit(),
        "number": fdn.NotFound(7),  # type: ignore[arg-type]
        "stop": StopIteration(5),
    }

    def inline(kind: str) -> None:
        raise kinds[kind]

    async def later(kind: str) -> None:
        await asyncio.sleep(0)
        raise kinds[kind]

    async with World() as world:
        first, second = await world.cluster(2, app(concurrency=1, inline=inline, later=later, ok=lambda: 1))
        for kind in kinds:
            for target in ("inline@n1", "later@n1", "inline@n2", "later@n2"):
                with pytest.raises(fdn.Error) as caught:
                    await second.call(target, kind, timeout=2.0)
                assert not isinstance(caught.value, fdn.DeadlineExceeded), (kind, target)
        assert await second.call("ok@n1") == 1
        assert first._data.stats().handler_faults == 0
