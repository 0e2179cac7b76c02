"""Calls that threads post to an event loop, and that the loop's own code can run ahead of their turn."""

import asyncio
import collections
import contextlib
import functools
from collections.abc import Callable

__all__ = ("PostedCalls",)


class PostedCalls:
    """Runs posted calls on one event loop, in their order.

    Awaiting a thread does not ensure that its `call_soon_threadsafe` has run: a finished thread is
    awaited without a pass of the loop. So code that depends on the posted calls begins with `flush`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: collections.deque[Callable[[], object]] = collections.deque()

    def post(self, function: Callable[..., object], *arguments: object) -> None:
        """Schedule a call, from any thread. A closed loop drops it."""
        if not self._loop.is_closed():
            self._calls.append(functools.partial(function, *arguments))
            with contextlib.suppress(RuntimeError):  # the loop has closed since
                self._loop.call_soon_threadsafe(self.flush)

    def flush(self) -> None:
        """Run the posted calls now. Call it on the loop."""
        for _ in range(len(self._calls)):  # a busy thread must not hold the loop
            if self._calls:  # a call may flush too
                self._calls.popleft()()
