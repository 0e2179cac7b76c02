"""Detectors of outliers, changes of level, unusual times of day, and odd siblings. Pure, online and bounded.

A detector needs no training. An outlier lies far from the median of the recent past, in interquartile ranges, and that
past has seldom gone as far. A change of level and an unusual time of day are smoothed values outside all of that past.
`python3 -m tools eval anomaly` scores this code.
"""

import math
import statistics
from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

from fdn.metrics.forecast import DAY_S, SortedWindow

__all__ = ("MEMORY_S", "OUTLIER_IQRS", "WARM_UP", "Departure", "SeriesDetector", "odd_siblings")

MEMORY_S: Final = 12 * DAY_S
OUTLIER_IQRS: Final = 2.5  # interquartile ranges between an outlier and the median
WARM_UP: Final = 6  # observations before the first verdict

_WINDOW_MAX: Final = 2000  # observations
_SETTLED: Final = 24  # observations; the range of fewer is widened
_HABIT_A_DAY: Final = 2  # values; a series that goes as far more often has a habit of spikes
_RECORD: Final = 0.3  # ranges by which a smoothed value must leave the range
_FLAT_SHARE: Final = 1 / 16  # of the range; it stands in for an interquartile range of 0
_LEVEL_GAIN: Final = 1 / 4
_RESIDUAL_GAIN: Final = 1 / 2
_PROFILE_GAIN: Final = 1 / 4
_SLOTS_MAX: Final = 1440  # of the daily profile
_EPISODE_GAP_S: Final = 5400
_SCORE_MAX: Final = 1000.0
_SIBLING_DEVIATIONS: Final = 5.0  # median absolute deviations


class Departure(NamedTuple):
    """A value that departs from its series.

    Attributes:
        score: The size of the departure, in multiples of its detector's threshold.
        usual: The value that the detector expected.
        is_news: Whether the departure begins an episode, or is the largest of its episode so far.
    """

    score: float
    detector: Literal["outlier", "level", "time_of_day", "siblings"]
    usual: float
    is_news: bool = True


class _Range(SortedWindow):
    __slots__ = ("_floor",)

    def __init__(self, size: int, floor: float) -> None:
        super().__init__(size)
        self._floor = floor

    def distance(self, value: float, tail_share: float) -> float:
        """Take a value. Return its distance from the earlier values' median, in their interquartile ranges.

        The distance is 0 if more than `tail_share` of the earlier values have gone as far.
        """
        ordered, distance = self.ordered, 0.0
        count = len(ordered)
        tail = int(tail_share * count)
        if count >= WARM_UP and not ordered[tail] <= value <= ordered[-1 - tail]:
            width = ordered[3 * count // 4] - ordered[count // 4] or _FLAT_SHARE * (ordered[-1] - ordered[0])
            distance = self._in_widths(value, ordered[count // 2], width)
        self.add(value)
        return distance

    def excess(self, value: float) -> float:
        """Take a value. Return its distance from the earlier values' range, in widths of that range."""
        ordered, excess = self.ordered, 0.0
        if len(ordered) >= WARM_UP and not (low := ordered[0]) <= value <= ordered[-1]:
            edge = low if value < low else ordered[-1]  # the side with the longer tail counts as wider
            excess = self._in_widths(value, edge, (ordered[-1] - low) / 2 + abs(edge - ordered[len(ordered) // 2]))
        self.add(value)
        return excess

    def _in_widths(self, value: float, origin: float, width: float) -> float:
        width *= max(1.0, _SETTLED / len(self.ordered))
        return abs(value - origin) / max(width, self._floor, 1e-5 * abs(origin), 1e-12)


class SeriesDetector:
    """Judges each value of one series by the values before it.

    Args:
        step_s: The usual time between two values.
        floor: The narrowest range, so that a trifle in a constant series is no departure.
        outlier_iqrs: The threshold of an outlier.
    """

    def __init__(self, step_s: float, floor: float = 0.0, outlier_iqrs: float = OUTLIER_IQRS) -> None:
        self._outlier_iqrs = outlier_iqrs
        self._tail_share = min(1 / 4, _HABIT_A_DAY * step_s / DAY_S)
        size = max(_SETTLED, min(_WINDOW_MAX, int(MEMORY_S / step_s)))
        self._values = _Range(size, floor / 2 / outlier_iqrs)
        self._levels = _Range(size, floor)
        self._residuals = _Range(size, floor)
        self._slot_s = max(step_s, DAY_S / _SLOTS_MAX)
        self._profile: dict[int, float] = {}  # the usual value at each time of day
        self._since: float | None = None
        self._level = self._residual = self._episode_score = 0.0
        self._episode_at = -math.inf

    def add(self, at: float, value: float) -> Departure | None:
        """Take the value at a time in seconds since 1970. One that is not finite counts as missing."""
        if not math.isfinite(value):
            return None
        if self._since is None:
            self._since, self._level = at, value
        self._level += _LEVEL_GAIN * (value - self._level)
        outlier = self._values.distance(value, self._tail_share) / self._outlier_iqrs
        level = self._levels.excess(self._level) / _RECORD
        seasonal = 0.0
        slot = int(at % DAY_S / self._slot_s)
        usual = self._profile.get(slot, value)
        self._profile[slot] = usual + _PROFILE_GAIN * (value - usual)
        if at - self._since >= DAY_S:
            self._residual += _RESIDUAL_GAIN * (value - usual - self._residual)
            seasonal = self._residuals.excess(self._residual) / _RECORD
        if (score := min(_SCORE_MAX, max(outlier, level, seasonal))) < 1:
            return None
        is_news = at - self._episode_at > _EPISODE_GAP_S or score > self._episode_score
        self._episode_at, self._episode_score = at, score if is_news else self._episode_score
        if outlier < 1 and seasonal > level:
            return Departure(score, "time_of_day", usual, is_news)
        return Departure(score, "level" if outlier < 1 else "outlier", self._values.quantile(0.5), is_news)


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
