"""Runs a coroutine on a blocking node's event loop for another thread, which waits for the result.

A future of `concurrent.futures` would not do. The loop needs its lock, which the waiting thread may hold while a signal
handler uses the node.
"""

import asyncio
import contextlib
import logging
import queue
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from fdn.errors import Error
from fdn.metrics.thread_frames import current_frames
from fdn.runner.virtual_time import hold_virtual_clock
from fdn.scopes.background import start_task

__all__ = ("LoopCall", "threads_in_logging")

T = TypeVar("T")


class LoopCall(Generic[T]):
    """One run of the coroutine that `make` returns."""

    def __init__(self, make: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._make = make
        self._task: asyncio.Task[T] | None = None
        self._ended: queue.SimpleQueue[object] = queue.SimpleQueue()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the coroutine, with the context of this thread."""
        try:
            loop.call_soon_threadsafe(self._begin, loop)
        except RuntimeError:  # the loop has just closed
            self.end()

    def wait(self, timeout_s: float | None) -> bool:
        """Return True when the coroutine or its loop has ended, or False after the timeout."""
        try:
            self._ended.get(timeout=timeout_s)
        except queue.Empty:
            return False
        return True

    @property
    def has_result(self) -> bool:
        """Whether the coroutine has returned or raised."""
        return self._task is not None and self._task.done() and not self._task.cancelled()

    def result(self) -> T:
        """Return the coroutine's result, or raise its exception."""
        if self._task is None or not self.has_result:
            raise Error("this node was stopped meanwhile", hint="make a new Node")
        return self._task.result()

    def cancel(self, loop: asyncio.AbstractEventLoop) -> None:
        """Cancel the coroutine, for which its caller no longer waits."""
        with contextlib.suppress(RuntimeError):  # the loop has closed
            loop.call_soon_threadsafe(lambda: self._task and self._task.cancel())

    def end(self) -> None:
        """Wake the waiting thread."""
        self._ended.put(None)

    def _begin(self, loop: asyncio.AbstractEventLoop) -> None:
        self._task = start_task(self._run(), loop)
        self._task.add_done_callback(self._ended.put)

    async def _run(self) -> T:
        with hold_virtual_clock(is_timed=True):  # under virtual time, the result may need the clock to advance
            return await self._make()


def threads_in_logging() -> set[int]:
    """Return the other threads whose innermost frame belongs to `logging`, as when they wait for a handler's lock."""
    found = {thread for thread, frame in current_frames().items() if frame.f_globals is vars(logging)}
    return found - {threading.get_ident()}
