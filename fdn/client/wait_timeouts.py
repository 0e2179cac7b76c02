"""The timeouts of an asyncio client's waits, in a heap behind a single event-loop timer.

Every wait has a timeout, and few of them ever expire. So a timeout enters the heap only if it still exists when the
timer fires. The timer is never later than any timeout. A discarded timeout stays in the heap until it reaches the top
or the heap is rebuilt.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio

__all__ = ("WaitTimeouts", "delay_s")

_Wake = Callable[[], object]
_DISCARDED_MAX = 64  # discarded entries that the heap tolerates, beyond one for each live entry


class WaitTimeouts:
    """Calls each registered callback at its deadline, measured by `clock`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float]) -> None:
        self._loop = loop
        self._clock = clock
        self._recent: dict[_Wake, float] = {}  # the timeouts that were added since the timer last fired
        self._live: dict[_Wake, tuple[float, int, _Wake]] = {}  # the heap's entries that are not discarded
        self._heap: list[tuple[float, int, _Wake]] = []  # also holds discarded entries
        self._numbers = itertools.count()  # breaks ties: entries with equal deadlines fire in insertion order
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def add(self, wake: _Wake, at: float) -> None:
        """Call `wake` at the time `at`, unless it is discarded first.

        `wake` must not have a timeout already. It must not raise, and must not add or discard a timeout.
        """
        if at == math.inf:
            return
        self._recent[wake] = at
        if at < self._timer_at:
            self._arm(at)

    def discard(self, wake: _Wake) -> None:
        """Cancel the timeout of `wake`. Do nothing if it has already fired."""
        if self._recent.pop(wake, None) is None:
            self._live.pop(wake, None)

    def stop(self) -> None:
        """Cancel the shared timer if no timeout is pending."""
        if self._timer is not None and not self._recent and not self._live:
            self._timer.cancel()
            self._timer, self._timer_at = None, math.inf

    def _arm(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = self._loop.call_later(delay_s(at, self._clock()), self._fire), at

    def _fill_heap(self) -> None:
        """Move the recent timeouts into the heap."""
        if len(self._heap) > 2 * len(self._live) + _DISCARDED_MAX:
            self._heap = sorted(self._live.values())
        for wake, at in self._recent.items():
            entry = self._live[wake] = at, next(self._numbers), wake
            heapq.heappush(self._heap, entry)
        self._recent.clear()

    def _fire(self) -> None:
        """Call the callbacks that are due, and arm the timer for the next live deadline."""
        self._fill_heap()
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
