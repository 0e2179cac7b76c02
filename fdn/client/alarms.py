"""The time limits of an asyncio client's waits. They share one timer of the loop, and few of them ever ring."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio

__all__ = ("Alarms", "delay_s")

_Wake = Callable[[], object]
_DISCARDED_MAX = 64  # that stay in the heap, beyond one for each live alarm


class Alarms:
    """Calls functions at given times of `clock`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float]) -> None:
        self._loop = loop
        self._clock = clock
        self._live: dict[_Wake, tuple[float, int, _Wake]] = {}
        self._heap: list[tuple[float, int, _Wake]] = []  # it also holds discarded alarms
        self._numbers = itertools.count()  # alarms of one time ring in the order of their making
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def add(self, wake: _Wake, at: float) -> None:
        """Call `wake` at `at`, unless it is discarded before. `wake` must neither raise nor change the alarms."""
        if at == math.inf:
            return
        if len(self._heap) > 2 * len(self._live) + _DISCARDED_MAX:
            self._heap = sorted(self._live.values())
        alarm = self._live[wake] = at, next(self._numbers), wake
        heapq.heappush(self._heap, alarm)
        if at < self._timer_at:
            self._arm(at)

    def discard(self, wake: _Wake) -> None:
        """Forget an alarm, whether it has rung or not."""
        self._live.pop(wake, None)

    def stop(self) -> None:
        """Cancel the shared timer if no alarm needs it."""
        if self._timer is not None and not self._live:
            self._timer.cancel()
            self._timer, self._timer_at = None, math.inf

    def _arm(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = self._loop.call_later(delay_s(at, self._clock()), self._ring), at

    def _ring(self) -> None:
        now, heap = max(self._clock(), self._timer_at), self._heap
        self._timer, self._timer_at = None, math.inf
        while heap:
            at, _, wake = heap[0]
            if self._live.get(wake) is heap[0]:
                if at > now:
                    self._arm(at)
                    return
                del self._live[wake]
                wake()
            heapq.heappop(heap)


def delay_s(until: float, now: float) -> float:
    """Return the delay of a timer that is to fire at `until`."""
    return max(until - now, 1e-6) if until > now else 0.0  # a shorter timer would not move a virtual clock
