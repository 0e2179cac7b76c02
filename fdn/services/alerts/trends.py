"""The recent past of one node, as the built-in alerts need it: error ratios and the growth of resources. Pure."""

import bisect
import itertools
import math
import operator
from array import array
from typing import Final

__all__ = ("BURN_WINDOWS_S", "FULL", "ErrorWindows", "ResourceTrend")

BURN_WINDOWS_S: Final = (30, 300, 1800, 3600, 21_600)
FULL: Final = 0.98  # share of a limit that needs no forecast

# The span of a trend, and how far it looks ahead.
_FORECASTS_S: Final = ((60, 120), (600, 300), (1800, 900), (5400, 2700), (86_400, 21_600))
_LEVEL_MIN: Final = 0.8
_FALL: Final = 0.03  # a level from which usage falls by this share of the limit was a peak
_PEAK_MEMORY_S: Final = 8 * 86_400
_STILL_S: Final = 3600  # without a new high, after which a forecast is withdrawn
_RESOLUTION: Final = 16  # samples of age `a` are kept about `a / 16` apart
_GAP_MAX_S: Final = 300  # between two samples; the errors of a longer gap may be long past, and are left out
_THIN_EVERY: Final = 64


class _Samples:
    """Values over time. Older samples are kept further apart, so that a day takes about 200 of them."""

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._added = 0
        self.times, self.values = array("d"), array("d")

    def add(self, now: float, value: float) -> None:
        self.times.append(now)
        self.values.append(value)
        self._added += 1
        if self._added % _THIN_EVERY == 0:
            times, kept = self.times, [max(0, bisect.bisect_right(self.times, now - self._span_s) - 1)]
            for index in range(kept[0] + 1, len(times) - 1):
                if times[index + 1] - times[kept[-1]] > (now - times[index]) / _RESOLUTION:
                    kept.append(index)
            pick = operator.itemgetter(*kept, -1)
            self.times, self.values = array("d", pick(times)), array("d", pick(self.values))

    def at(self, time: float) -> float:
        times, values = self.times, self.values
        after = bisect.bisect_right(times, time)
        if after in (0, len(times)):
            return values[-1 if after else 0]
        share = (time - times[after - 1]) / (times[after] - times[after - 1])
        return values[after - 1] + share * (values[after] - values[after - 1])


class ErrorWindows:
    """Turns the totals of calls and errors, which were 0 at `began`, into counts over `BURN_WINDOWS_S`."""

    def __init__(self, began: float) -> None:
        self._sampled_at = -math.inf
        self.add(began, 0, 0)

    def add(self, now: float, calls: int, errors: int) -> list[tuple[float, float]]:
        """Take the totals, and return the calls and errors in each window."""
        if now - self._sampled_at > _GAP_MAX_S:
            self._calls, self._errors = _Samples(BURN_WINDOWS_S[-1]), _Samples(BURN_WINDOWS_S[-1])
        self._sampled_at = now
        self._calls.add(now, calls)
        self._errors.add(now, errors)
        return [(calls - self._calls.at(now - span), errors - self._errors.at(now - span)) for span in BURN_WINDOWS_S]


class ResourceTrend:
    """Forecasts that a resource will be full, if two witnesses agree.

    The first witness is the trend: usage rose in each third of a span, and even the slowest third reaches the limit
    soon. The second is the level: it is high, and above every peak from which usage came down by itself.
    """

    def __init__(self) -> None:
        self._levels = _Samples(_FORECASTS_S[-1][0])
        self._high = self._high_at = self._peak = self._peak_at = 0.0
        self._slope = 0.0  # of the forecast in force, in shares of the limit a second

    def add(self, now: float, level: float) -> float | None:
        """Take the used share of the limit. Return the seconds until it is full, or None if there is no danger."""
        self._levels.add(now, level)
        if now - self._peak_at > _PEAK_MEMORY_S:
            self._peak = 0.0
        if level < self._high - _FALL:
            if self._peak < self._high < FULL:
                self._peak, self._peak_at = self._high, now
            self._high, self._slope = level, 0.0
        elif level > self._high:
            self._high, self._high_at = level, now
        if self._high >= FULL:
            return 0.0
        if now - self._high_at > _STILL_S:
            self._slope = 0.0
        elif level > max(_LEVEL_MIN, self._peak + _FALL):
            for span_s, ahead_s in _FORECASTS_S:
                if level + (slope := self._slowest_rise(now, span_s)) * ahead_s >= 1:
                    self._slope = slope
                    break
        return (1 - level) / self._slope if self._slope else None

    def _slowest_rise(self, now: float, span_s: float) -> float:
        times, third_s = self._levels.times, span_s / 3
        edges = [now - thirds * third_s for thirds in (3, 2, 1, 0)]
        if len({bisect.bisect_right(times, edge) for edge in edges}) < len(edges):  # one jump is no trend
            return -math.inf
        return min(after - before for before, after in itertools.pairwise(map(self._levels.at, edges))) / third_s
