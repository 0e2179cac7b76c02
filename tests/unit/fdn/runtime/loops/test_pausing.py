import asyncio

import pytest

from fdn.runtime.loops.pausing import pause
from tests.unit.fdn.harness import virtual


@virtual
async def test_it_returns_after_so_long() -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()
    await pause(loop, 5.0)
    assert loop.time() == pytest.approx(began + 5.0)


@virtual
async def test_who_is_cancelled_as_the_time_is_over_leaves_no_fault() -> None:
    loop = asyncio.get_running_loop()
    faults: list[object] = []
    loop.set_exception_handler(lambda _, context: faults.append(context))
    task: asyncio.Task[None]
    loop.call_later(1.0, lambda: task.cancel())  # in the same pass, and before
    task = loop.create_task(pause(loop, 1.0))
    with pytest.raises(asyncio.CancelledError):
        await task
    assert faults == []
