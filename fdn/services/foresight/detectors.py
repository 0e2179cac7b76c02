"""Detectors of outliers, changes of level, unusual times of day, and odd siblings. Pure, online and bounded.

A detector needs no training. An outlier lies far outside the range that the recent past has seldom left. In a calm
series, a value far from the median suffices. A change of level and an unusual time of day are smoothed values outside
all of that past.
`python3 -m tools eval anomaly` scores this code.
"""

import math
import statistics
from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

from fdn.metrics.forecast import DAY_S, SortedWindow

__all__ = ("MEMORY_S", "WARM_UP", "Departure", "SeriesDetector", "odd_siblings")

MEMORY_S: Final = 12 * DAY_S
WARM_UP: Final = 6  # observations before the first verdict

_WINDOW_MAX: Final = 2000  # observations
_SETTLED: Final = 24  # observations; the range of fewer is widened
_HABIT_A_DAY: Final = 2  # values; a series that goes as far more often has a habit of spikes
_OUTLIER: Final = 0.45  # ranges by which a single value must leave the usual range
_MILD_IQRS: Final = 2.5  # interquartile ranges between a mild outlier and the median
_RELATIVE_FLOOR: Final = 0.2  # of the median; no range counts as narrower
_RECORD: Final = 0.15  # ranges by which a smoothed value must leave the range
_FLAT_SHARE: Final = 1 / 16  # of the range; it stands in for an interquartile range of 0
_LEVEL_GAIN: Final = 1 / 4
_RESIDUAL_GAIN: Final = 1 / 2
_PROFILE_GAIN: Final = 1 / 4
_SLOTS_MAX: Final = 1440  # of the daily profile
_SCORE_MAX: Final = 1000.0
_SIBLING_DEVIATIONS: Final = 5.0  # median absolute deviations


class Departure(NamedTuple):
    """A value that departs from its series.

    Attributes:
        score: The size of the departure, in multiples of its detector's threshold.
        usual: The value that the detector expected.
    """

    score: float
    detector: Literal["outlier", "level", "time_of_day", "siblings"]
    usual: float


class _Range(SortedWindow):
    """The earlier values of a series. Their usual range leaves out `tail_share` of them at each end."""

    __slots__ = ("_tail_share",)

    def __init__(self, size: int, tail_share: float = 0.0) -> None:
        super().__init__(size)
        self._tail_share = tail_share

    def excess(self, value: float, floor: float) -> float:
        """Return a value's distance from the usual range, in widths of that range. `floor` is the least width."""
        ordered = self.ordered
        if (count := len(ordered)) < WARM_UP:
            return 0.0
        tail = int(self._tail_share * count)
        low, high = ordered[tail], ordered[-1 - tail]
        if low <= value <= high:
            return 0.0
        edge = low if value < low else high  # the side with the longer tail counts as wider
        width = (high - low) / 2 + abs(edge - ordered[count // 2]) or ordered[-1] - ordered[0]
        return self._in_widths(value, edge, width, floor)

    def distance(self, value: float, floor: float) -> float:
        """Return a value's distance from the median, in interquartile ranges. `floor` is the least such range."""
        ordered, count = self.ordered, len(self.ordered)
        width = ordered[3 * count // 4] - ordered[count // 4] or _FLAT_SHARE * (ordered[-1] - ordered[0])
        return self._in_widths(value, ordered[count // 2], width, floor)

    def _in_widths(self, value: float, origin: float, width: float, floor: float) -> float:
        width *= max(1.0, _SETTLED / len(self.ordered))
        return abs(value - origin) / max(width, floor, 1e-5 * abs(origin), 1e-12)


class SeriesDetector:
    """Judges each value of one series by the values before it.

    Args:
        step_s: The usual time between two values.
        floor: The narrowest range, so that a trifle in a constant series is no departure.
    """

    def __init__(self, step_s: float, floor: float = 0.0) -> None:
        self._floor = floor
        size = max(_SETTLED, min(_WINDOW_MAX, int(MEMORY_S / step_s)))
        self._values = _Range(size, min(1 / 4, _HABIT_A_DAY * step_s / DAY_S))
        self._levels = _Range(size)
        self._residuals = _Range(size)
        self._slot_s = max(step_s, DAY_S / _SLOTS_MAX)
        self._profile: dict[int, float] = {}  # the usual value at each time of day
        self._since: float | None = None
        self._level = self._residual = 0.0
        self._restless_at = -math.inf

    def add(self, at: float, value: float) -> Departure | None:
        """Take the value at a time in seconds since 1970. One that is not finite counts as missing."""
        if not math.isfinite(value):
            return None
        if self._since is None:
            self._since, self._level = at, value
        median = self._values.quantile(0.5)
        floor = max(self._floor, _RELATIVE_FLOOR * abs(median))
        outlier = self._outlier(at, value, floor)
        self._level += _LEVEL_GAIN * (value - self._level)
        level = self._levels.excess(self._level, floor) / _RECORD
        self._levels.add(self._level)
        seasonal = 0.0
        slot = int(at % DAY_S / self._slot_s)
        usual = self._profile.get(slot, value)
        if outlier < 1:  # otherwise a normal value would look unusual at this time tomorrow
            self._profile[slot] = usual + _PROFILE_GAIN * (value - usual)
        if at - self._since >= DAY_S:
            self._residual += _RESIDUAL_GAIN * (value - usual - self._residual)
            seasonal = self._residuals.excess(self._residual, floor) / _RECORD
            self._residuals.add(self._residual)
        if (score := min(_SCORE_MAX, max(outlier, level, seasonal))) < 1:
            return None
        self._restless_at = at
        if outlier < 1 and seasonal > level:
            return Departure(score, "time_of_day", usual)
        return Departure(score, "level" if outlier < 1 else "outlier", median)

    def _outlier(self, at: float, value: float, floor: float) -> float:
        """Take a value, and score it. After a calm day, a mild outlier counts too."""
        score = self._values.excess(value, floor) / _OUTLIER
        if score and self._values.distance(value, floor / 2 / _MILD_IQRS) >= _MILD_IQRS:
            if score < 1 and at - self._restless_at > DAY_S:
                score = 1.0
            self._restless_at = at
        self._values.add(value)
        return score


def odd_siblings(values: Mapping[str, float], floor: float) -> Iterator[tuple[str, Departure]]:
    """Yield each sibling whose value is twice the usual one, and far outside the siblings' spread and `floor`."""
    if len(values) < 2:
        return
    others = sorted(values.values())[:-1]  # without the highest, these are the siblings of any value above them
    usual = statistics.median(others)
    tolerated = max(usual, floor, _SIBLING_DEVIATIONS * statistics.median(abs(it - usual) for it in others))
    for name, value in values.items():
        if value - usual >= tolerated:
            yield name, Departure(min(_SCORE_MAX, (value - usual) / tolerated), "siblings", usual)
