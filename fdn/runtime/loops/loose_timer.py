"""A timer that shares a wake-up with other work of its loop, as Linux's timer slack does.

An idle process pays mostly for each wake-up, because its caches are cold by then. Only the loop of a `PlaneThread`
shares wake-ups. On any other loop, the timer fires at the end of its window.
"""

import asyncio
from collections.abc import Callable

from fdn.runtime.loops.plane_thread import PlaneLoop

__all__ = ("LooseTimer",)


class LooseTimer:
    """Calls `callback` once, within a window around `when`: at the loop's first wake-up, or else at the window's end.

    Args:
        when: The loop time at which the call is due.
        early_s: The window begins this long before `when`.
        late_s: The window ends this long after `when`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        when: float,
        callback: Callable[[], None],
        *,
        early_s: float = 0.0,
        late_s: float = 0.0,
    ) -> None:
        self._callback = callback
        self._waiting = loop.next_wake_up if isinstance(loop, PlaneLoop) else {}
        self._waiting[self._fire] = when - early_s
        self._handle = loop.call_at(when + late_s, self._fire)

    def when(self) -> float:
        """Return the loop time at which the window ends."""
        return self._handle.when()

    def cancel(self) -> None:
        """Prevent the call. Idempotent."""
        self._handle.cancel()
        self._waiting.pop(self._fire, None)

    def _fire(self) -> None:
        # A wake-up may have scheduled this call just before `cancel`, or in the same pass as the handle.
        if not self._handle.cancelled():
            self.cancel()
            self._callback()
