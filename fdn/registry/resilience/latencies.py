"""Recent latency percentiles of a service's calls, from which the delay of a hedged call is derived.

The bins of the histogram grow by a tenth each, so a percentile is accurate to 5 %. Two histograms rotate, so that under
steady traffic samples expire within half a minute.
"""

import math
from typing import Final

__all__ = ("Latencies",)

_LEAST_S: Final = 1e-5
_GROWTH: Final = math.log(1.1)
_BINS: Final = 193  # up to 1,000 s
_TURN_S: Final = 15.0
_ENOUGH: Final = 50  # samples that a percentile needs
_EVERY: Final = 32  # samples after which a cached percentile is computed again


class Latencies:
    """A histogram of recent latencies."""

    def __init__(self) -> None:
        self._now, self._before = [0] * _BINS, [0] * _BINS
        self._count = 0
        self._turned_at = -math.inf
        self._known: dict[float, tuple[int, float | None]] = {}  # percentile -> (sample count, cached seconds)

    def hear(self, seconds: float, now: float) -> None:
        """Record the latency of a call that got a reply."""
        if now - self._turned_at >= _TURN_S:
            self._now, self._before = [0] * _BINS, self._now
            self._turned_at = now
        place = int(math.log(max(seconds, _LEAST_S) / _LEAST_S) / _GROWTH)
        self._now[min(place, _BINS - 1)] += 1
        self._count += 1

    def percentile(self, percent: float) -> float | None:
        """Return a percentile in seconds; None while there are too few samples."""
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
