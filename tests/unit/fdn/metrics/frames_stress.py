"""A child process of `test_frames.py`: each reader of frames inspects a loop while the loop runs coroutines.

The loop stops inside each of a call's first executions, while the interpreter specialises it, until every reader has
looked. Then both threads run freely.
"""

import asyncio
import sys
import threading
import types
from collections.abc import AsyncIterator, Callable, Generator
from typing import Any

from fdn.metrics import interpreter_pauses
from fdn.metrics.thread_frames import current_frames
from fdn.runner.thread_run import ThreadRun
from fdn.runtime.control.data_side import LoopSide
from fdn.runtime.diagnostics.folded_stacks import folded_stacks
from fdn.runtime.diagnostics.inspection import loop_state, thread_stacks
from fdn.services.debug.profile import sample

EXECUTIONS = 260
FREE_READS = 100
stopped, looked = threading.Semaphore(0), threading.Semaphore(0)
in_step = threading.Event()
is_over = threading.Event()


class Report:
    def __init__(self, *_: object) -> None:
        if in_step.is_set():
            stopped.release()
            looked.acquire()


async def in_coroutine() -> None:
    Report(1)
    await asyncio.sleep(0)


async def in_second_coroutine() -> None:
    Report(1)
    await asyncio.sleep(0)


@types.coroutine
def in_generator() -> Generator[Any]:
    Report(1)
    yield from asyncio.sleep(0).__await__()


async def in_async_generator() -> AsyncIterator[None]:
    Report(1)
    yield await asyncio.sleep(0)


async def iterate() -> None:
    async for _ in in_async_generator():
        await in_generator()


async def returns_at_once() -> None:
    Report(1)


async def work() -> None:
    for _ in range(EXECUTIONS):
        await asyncio.gather(in_coroutine(), in_second_coroutine(), iterate())
    in_step.clear()
    stopped.release()
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    while not is_over.is_set():
        await asyncio.gather(in_coroutine(), in_second_coroutine(), iterate(), returns_at_once())


def main() -> None:
    loop = asyncio.new_event_loop()
    run = ThreadRun("loop", lambda: loop.run_until_complete(work()), loop)
    thread = threading.Thread(target=run, daemon=True)
    in_step.set()
    thread.start()
    assert thread.ident is not None
    ident = thread.ident
    side = LoopSide(loop, ident, print, print, print)
    of_tasks: dict[str, Callable[[], object]] = {
        "the black box and `fdn debug stacks`": lambda: folded_stacks(loop, 10),
        "`fdn debug loop`": lambda: loop_state(loop),
    }
    of_threads: dict[str, Callable[[], object]] = {
        "the stacks of threads": thread_stacks,
        "the stall watch": side.blocking_code,
        "the profiler": lambda: sample(1e-5, 10**5, True, is_over),
        "the watch of the interpreter lock": lambda: interpreter_pauses._location(current_frames()[ident]),
        "the problem of a blocked thread": run.stack,
    }
    stops = 0
    while stopped.acquire(timeout=60) and in_step.is_set():
        stops += 1
        for name, read in of_tasks.items():
            shown = read()
            assert stops % 4 != 1 or "'in_coroutine'" in str(shown), name
            assert stops % 4 != 2 or "'in_second_coroutine'" in str(shown), name
        if stops % 13 == 0:
            for name, read in of_threads.items():
                assert "__init__" in str(read()), name
        looked.release()
    assert stops == 4 * EXECUTIONS, stops
    sys.setswitchinterval(1e-6)
    for _ in range(FREE_READS):
        for read in (*of_tasks.values(), *of_threads.values(), side.blocking_work):
            read()
    is_over.set()
    thread.join()
    run.result()


if __name__ == "__main__":
    main()
