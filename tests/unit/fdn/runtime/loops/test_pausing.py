import asyncio

import pytest

from fdn.runtime.loops.loop_sleep import sleep_on
from tests.unit.fdn.harness import virtual


@virtual
async def test_a_pause_returns_after_its_duration() -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()
    await sleep_on(loop, 5.0)
    assert loop.time() == pytest.approx(began + 5.0)


@virtual
async def test_a_cancellation_at_the_end_of_a_pause_leaves_no_fault() -> None:
    loop = asyncio.get_running_loop()
    faults: list[object] = []
    loop.set_exception_handler(lambda _, context: faults.append(context))
    task: asyncio.Task[None]
    loop.call_later(1.0, lambda: task.cancel())  # in the same pass, and before
    task = loop.create_task(sleep_on(loop, 1.0))
    with pytest.raises(asyncio.CancelledError):
        await task
    assert faults == []
