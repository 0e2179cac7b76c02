"""The time limits of an asyncio client's waits. Most waits have the same timeout, so they can share one timer."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio

__all__ = ("Alarms", "delay_s")

_Wake = Callable[[], object]


class Alarms:
    """Calls functions at given times of `clock`. Times that come in rising order share a timer of the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float]) -> None:
        self._loop = loop
        self._clock = clock
        self._queue: dict[_Wake, float] = {}  # in the order of the times
        self._latest = 0.0
        self._apart: dict[_Wake, asyncio.TimerHandle] = {}  # the alarms that came out of order
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def add(self, wake: _Wake, at: float) -> None:
        """Call `wake` at `at`, unless it is discarded before. `wake` must neither raise nor change the alarms."""
        if at == math.inf:
            return
        if self._queue and at < self._latest:
            self._apart[wake] = self._loop.call_later(delay_s(at, self._clock()), wake)
            return
        self._queue[wake] = self._latest = at
        if at < self._timer_at:
            self._arm(at)

    def discard(self, wake: _Wake) -> None:
        """Forget an alarm, whether it has rung or not."""
        if self._queue.pop(wake, None) is None and (timer := self._apart.pop(wake, None)) is not None:
            timer.cancel()

    def stop(self) -> None:
        """Cancel the shared timer if no alarm needs it."""
        if self._timer is not None and not self._queue:
            self._timer.cancel()
            self._timer, self._timer_at = None, math.inf

    def _arm(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = self._loop.call_later(delay_s(at, self._clock()), self._ring), at

    def _ring(self) -> None:
        now, due = max(self._clock(), self._timer_at), []
        self._timer, self._timer_at = None, math.inf
        for wake, at in self._queue.items():
            if at > now:
                self._arm(at)
                break
            due.append(wake)
        for wake in due:
            del self._queue[wake]
            wake()


def delay_s(until: float, now: float) -> float:
    """Return the delay of a timer that is to fire at `until`."""
    return max(until - now, 1e-6) if until > now else 0.0  # a shorter timer would not move a virtual clock
