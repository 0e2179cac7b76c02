"""Detects when a virtual-time loop waits for a library's own thread, which `run_in_executor` has not started.

The virtual clock must run at real speed during such a wait, or timeouts would fire before the result. No library tells
the loop of its threads, so this module knows three: `asyncio.wrap_future`, aiosqlite and anyio. A thread that never
replies gets `_RESULT_WAIT_S` real seconds.
"""

import asyncio
import sys
import threading
import time
from types import FrameType
from typing import Any, Final

__all__ = ("CREATOR_NAMES", "ExternalThreads")

_RESULT_WAIT_S: Final = 10.0
# The functions that create a future for a thread's result, with their modules.
CREATOR_NAMES: Final = {
    "wrap_future": "asyncio.futures",
    "_connect": "aiosqlite.core",
    "_execute": "aiosqlite.core",
    "stop": "aiosqlite.core",
}
_ANYIO_MODULE: Final = "anyio._backends._asyncio"


class ExternalThreads:
    """Tracks the results that one loop awaits from the threads of libraries."""

    def __init__(self) -> None:
        self._waits_until: dict[asyncio.Future[Any], float] = {}  # real time
        self._anyio_until = 0.0  # real time; 0 while the workers of anyio are idle

    def on_future(self, future: "asyncio.Future[Any]", creator: FrameType) -> None:
        """Record a future that one of `CREATOR_NAMES` has created. fdn's own waits manage the clock themselves."""
        caller = str(creator.f_back and creator.f_back.f_globals.get("__name__"))
        is_known = creator.f_globals.get("__name__") == CREATOR_NAMES[creator.f_code.co_name]
        if is_known and not caller.startswith(("fdn.", "asyncio.base_events")):
            self._waits_until[future] = time.monotonic() + _RESULT_WAIT_S

    def is_awaited(self) -> bool:
        """Return whether a thread may still deliver a result."""
        if not self._waits_until and _ANYIO_MODULE not in sys.modules:
            return False
        now = time.monotonic()
        self._waits_until = {it: at for it, at in self._waits_until.items() if at > now and not it.done()}
        self._anyio_until = (self._anyio_until or now + _RESULT_WAIT_S) if _is_anyio_busy() else 0.0
        return bool(self._waits_until) or self._anyio_until > now


def _is_anyio_busy() -> bool:
    """Return whether a worker of anyio has a job. anyio creates its futures without the loop."""
    workers = [it for it in threading.enumerate() if type(it).__module__ == _ANYIO_MODULE]
    return any(getattr(getattr(it, "queue", None), "unfinished_tasks", 0) for it in workers)
