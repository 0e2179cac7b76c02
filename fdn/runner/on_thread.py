"""Awaits a blocking function on `WorkerThreads`. Unlike with `asyncio.to_thread`, shutdown does not wait for it."""

import asyncio
import concurrent.futures
import contextvars
import functools
import threading
import types
from collections.abc import Callable
from typing import Any

from fdn.runner.thread_pool import WorkerThreads

__all__ = ("on_thread",)


async def on_thread(threads: WorkerThreads, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call `function` in a copy of the caller's context, and return its result."""
    done: concurrent.futures.Future[tuple[Any, BaseException | None]] = concurrent.futures.Future()

    call = types.SimpleNamespace(
        thread=0
    )  # `fdn.runner.wait_location` reads this local by its name, to find the thread

    def run() -> None:
        call.thread = threading.get_ident()
        if done.set_running_or_notify_cancel():
            try:
                done.set_result((function(*arguments), None))
            except BaseException as error:  # passed as a value, because a future refuses StopIteration
                done.set_result((None, error))

    threads.submit(functools.partial(contextvars.copy_context().run, run))
    result, error = await asyncio.wrap_future(done)
    if error is not None:
        raise error
    return result
