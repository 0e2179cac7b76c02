"""Runs a coroutine on another event loop of this process, with a timeout, because user code may block that loop."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

from fdn.errors import Unreachable
from fdn.scopes.background import settle, start_task

__all__ = ("run_on", "run_there")


async def run_on[T](loop: asyncio.AbstractEventLoop, make: Callable[[], Coroutine[Any, Any, T]], timeout_s: float) -> T:
    """Run a coroutine on `loop`, which may be the current loop, and await its result.

    Args:
        make: Creates the coroutine. It is called on `loop`.
        timeout_s: After this time the coroutine is cancelled, as soon as its loop runs again.

    Raises:
        TimeoutError: There is no result in time.
        RuntimeError: That loop has ended.
    """

    async def run() -> T:
        return await make()

    here = asyncio.get_running_loop()
    async with asyncio.timeout(timeout_s):
        if loop is here:
            return await run()
        if loop.is_closed():
            raise RuntimeError("that loop has ended")
        return await run_there(loop, run())


async def run_there[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on another thread's loop. It costs half as much as `asyncio.run_coroutine_threadsafe`.

    Raises:
        Unreachable: That loop has ended.
    """
    here = asyncio.get_running_loop()
    ended: asyncio.Future[asyncio.Task[T]] = here.create_future()
    started: list[asyncio.Task[T]] = []

    def start() -> None:
        started.append(task := start_task(work, loop))
        task.add_done_callback(on_done)

    def on_done(task: "asyncio.Task[T]") -> None:
        if not task.cancelled():
            task.exception()  # mark it as retrieved: the caller may have stopped waiting
        with contextlib.suppress(RuntimeError):  # the caller's loop has ended
            here.call_soon_threadsafe(settle, ended, task)

    try:
        loop.call_soon_threadsafe(start)
    except RuntimeError:
        work.close()
        raise Unreachable("the node's event loop has ended", hint="stop a node before its loop ends") from None
    try:
        task = await ended
    except asyncio.CancelledError:
        with contextlib.suppress(RuntimeError):  # that loop has ended
            loop.call_soon_threadsafe(lambda: started[0].cancel())
        raise
    return task.result()
