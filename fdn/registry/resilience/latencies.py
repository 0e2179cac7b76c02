"""Recent latency percentiles of a service's calls.

A histogram whose bins grow by a tenth each, so that a percentile is right to 5 %; two of them in turn, so that what was
half a minute ago no longer counts.
"""

import math
from typing import Final

__all__ = ("Latencies",)

_LEAST_S: Final = 1e-5
_GROWTH: Final = math.log(1.1)
_BINS: Final = 193  # up to 1,000 s
_TURN_S: Final = 15.0
_ENOUGH: Final = 50  # answers, before a percentile means anything
_EVERY: Final = 32  # answers after which it is worked out anew


class Latencies:
    """A histogram of recent latencies."""

    def __init__(self) -> None:
        self._now, self._before = [0] * _BINS, [0] * _BINS
        self._count = 0
        self._turned_at = -math.inf
        self._known: dict[float, tuple[int, float | None]] = {}  # percentile -> at which count, and what

    def hear(self, seconds: float, now: float) -> None:
        """Record the latency of an answered call."""
        if now - self._turned_at >= _TURN_S:
            self._now, self._before = [0] * _BINS, self._now
            self._turned_at = now
        place = int(math.log(max(seconds, _LEAST_S) / _LEAST_S) / _GROWTH)
        self._now[min(place, _BINS - 1)] += 1
        self._count += 1

    def percentile(self, percent: float) -> float | None:
        """Seconds; None while too little is known."""
        known = self._known.get(percent)
        if known is None or self._count - known[0] >= _EVERY:
            known = self._known[percent] = self._count, self._work_out(percent)
        return known[1]

    def _work_out(self, percent: float) -> float | None:
        total = sum(self._now) + sum(self._before)
        if total < _ENOUGH:
            return None
        left = total * percent / 100
        place = -1
        while left > 0:
            place += 1
            left -= self._now[place] + self._before[place]
        return _LEAST_S * math.exp((place + 0.5) * _GROWTH)
