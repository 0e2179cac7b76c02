"""A measurement that must run on the user's loop, refreshed from the control plane with a bounded wait.

User code may keep that loop busy. The requester then continues with the previous result, whose age is known.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine
from typing import Any, Final

from fdn.errors import Error
from fdn.runtime.loops.loop_call import run_on
from fdn.scopes.background import start_task, stop_task

__all__ = ("LoopReading",)

_GIVE_UP_S: Final = 60.0


class LoopReading:
    """Runs `read` on `loop`, one run at a time (single flight). `read` stores its own result.

    A run that outlasts its requester's timeout continues, so the next requester gets its result.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, read: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._loop = loop
        self._read = read
        self._running: asyncio.Task[None] | None = None
        self._began_at = self._fresh_at = -math.inf

    @property
    def age_s(self) -> float:
        """The seconds since the start of the last completed run; infinite before the first."""
        return asyncio.get_running_loop().time() - self._fresh_at

    async def refresh(self, timeout_s: float) -> None:
        """Start a run unless one is in progress, and wait until it has ended or is `timeout_s` old."""
        now = asyncio.get_running_loop().time()
        if self._running is None or self._running.done():
            self._began_at = now
            self._running = start_task(self._run(), name="fdn-reading")
        running = self._running
        await asyncio.wait([running], timeout=max(0.0, self._began_at + timeout_s - now))
        if running.done() and not running.cancelled():
            running.result()

    async def close(self) -> None:
        """Cancel the run in progress."""
        await stop_task(self._running)

    async def _run(self) -> None:
        with contextlib.suppress(TimeoutError, RuntimeError, Error):  # the loop is blocked, or the node is not running
            await run_on(self._loop, self._read, _GIVE_UP_S)
            self._fresh_at = self._began_at
