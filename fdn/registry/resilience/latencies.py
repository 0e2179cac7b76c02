"""Recent latency percentiles of a service's calls, from which the delay of a hedged call is derived.

The bins of the histogram grow by a tenth each, so a percentile is accurate to 5 %. Two histograms rotate, so that a
sample expires within a minute, and within half a minute under steady traffic.
"""

import math
from typing import Final

__all__ = ("LatencyHistogram",)

_LEAST_S: Final = 1e-5
_GROWTH: Final = math.log(1.1)
_BINS: Final = 193  # up to 1,000 s
_ROTATION_S: Final = 15.0
_SAMPLES_MIN: Final = 50  # samples that a percentile needs
_RECOMPUTE_EVERY: Final = 32  # samples after which a cached percentile is computed again


class LatencyHistogram:
    """A histogram of recent latencies."""

    def __init__(self) -> None:
        self._current, self._previous = [0] * _BINS, [0] * _BINS
        self._count = 0
        self._rotated_at = -math.inf
        self._cached: dict[float, tuple[int, float]] = {}  # percentile -> (sample count, cached seconds)

    def observe(self, seconds: float, now: float) -> None:
        """Record the latency of a call that got a reply."""
        self.expire(now)
        index = int(math.log(max(seconds, _LEAST_S) / _LEAST_S) / _GROWTH)
        self._current[min(index, _BINS - 1)] += 1
        self._count += 1

    def expire(self, now: float) -> None:
        """Drop the old samples."""
        if (age_s := now - self._rotated_at) < _ROTATION_S:
            return
        self._previous = self._current if age_s < 2 * _ROTATION_S else [0] * _BINS
        self._current = [0] * _BINS
        self._rotated_at = now
        self._cached.clear()

    def percentile(self, percent: float) -> float | None:
        """Return a percentile in seconds; None while there are too few samples."""
        known = self._cached.get(percent)
        if known is None or self._count - known[0] >= _RECOMPUTE_EVERY:
            if (seconds := self._compute(percent)) is None:
                return None
            known = self._cached[percent] = self._count, seconds
        return known[1]

    def _compute(self, percent: float) -> float | None:
        total = sum(self._current) + sum(self._previous)
        if total < _SAMPLES_MIN:
            return None
        left = total * percent / 100
        index = -1
        while left > 0:
            index += 1
            left -= self._current[index] + self._previous[index]
        return _LEAST_S * math.exp((index + 0.5) * _GROWTH)
