"""Anomaly detectors for outliers, level shifts, unusual times of day, and instances unlike their siblings.

They are pure, online and bounded in memory, and need no training. A value outside the range that the recent values have
seldom left gets two votes, and is an outlier if they add up to 1. The *range rule* measures the distance from that
range, and the *median rule* the distance from the median in interquartile ranges. For a level shift or an unusual time
of day, a smoothed value must lie outside the whole range of its recent past.
"""

import math
import statistics
from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

from fdn.metrics.forecast import DAY_S, SortedWindow

__all__ = (
    "LOOKBACK_S",
    "WARM_UP",
    "SeriesDetector",
    "SeriesDeviation",
    "sibling_outliers",
)

LOOKBACK_S: Final = 12 * DAY_S
WARM_UP: Final = 6  # observations needed before the first result

_WINDOW_MAX: Final = 2000  # observations
_SETTLED_COUNT: Final = 24  # the range of fewer observations than this is widened
# this many extreme values a day, at each end, lie outside the usual range; more frequent spikes are normal
_TAIL_VALUES_PER_DAY: Final = 2
_MEDIAN_WINDOW: Final = 288  # observations that the median rule sees
_RELATIVE_FLOOR: Final = 0.2  # least width of a range, as a share of the median
_IQR_FLOOR_SHARE: Final = 1 / 8  # least interquartile range, as a share of the least width of a range
# distance from the range, in widths of that range, that makes a smoothed value anomalous
_SMOOTHED_WIDTHS: Final = 0.15
_FLAT_SHARE: Final = 1 / 16  # share of the full range that replaces an interquartile range of 0
# the weights of a new value in the moving averages of the level, the residual and the daily profile
_LEVEL_GAIN: Final = 1 / 4
_RESIDUAL_GAIN: Final = 1 / 2
_PROFILE_GAIN: Final = 1 / 4
_SLOTS_MAX: Final = 1440  # time slots in the daily profile
# the distances at which each rule's vote is 1, chosen by cross-validation on labelled series
_OUTLIER_IQRS: Final = 10  # from the median, in interquartile ranges
_OUTLIER_WIDTHS: Final = 0.8  # from the usual range, in widths of that range
_SCORE_MAX: Final = 1000.0
_SIBLING_DEVIATIONS: Final = 5.0  # median absolute deviations


class SeriesDeviation(NamedTuple):
    """A detector's result for an anomalous value.

    Attributes:
        score: The size of the deviation, in multiples of the detector's threshold.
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
        width *= max(1.0, _SETTLED_COUNT / len(self.ordered))
        # the last two bounds keep rounding noise and a zero width from giving a huge score
        return abs(value - origin) / max(width, floor, 1e-5 * abs(origin), 1e-12)


class SeriesDetector:
    """Scores each value of one series against the values before it.

    Args:
        step_s: The usual time between two values.
        floor: The least width of a range, so that a tiny change in a constant series is no anomaly.
    """

    def __init__(self, step_s: float, floor: float = 0.0) -> None:
        self._floor = floor
        size = max(_SETTLED_COUNT, min(_WINDOW_MAX, int(LOOKBACK_S / step_s)))
        self._values = _Range(size, min(1 / 4, _TAIL_VALUES_PER_DAY * step_s / DAY_S))
        self._latest = _Range(_MEDIAN_WINDOW)
        # Past smoothed levels, and past smoothed residuals. A residual is a value less the usual one at its time of
        # day.
        self._levels = _Range(size)
        self._residuals = _Range(size)
        self._slot_s = max(step_s, DAY_S / _SLOTS_MAX)
        self._profile: dict[int, float] = {}  # the usual value at each time of day
        # the time of the first value
        self._since: float | None = None
        self._level = self._residual = 0.0

    def add(self, at: float, value: float) -> SeriesDeviation | None:
        """Record a value, and return its deviation if it is anomalous. A value that is not finite is skipped.

        `at` is in seconds since 1970.
        """
        if not math.isfinite(value):
            return None
        if self._since is None:
            self._since, self._level = at, value
        median = self._values.quantile(0.5)
        floor = max(self._floor, _RELATIVE_FLOOR * abs(median))
        # Each of the three scores is in multiples of its threshold, so 1 or more is anomalous.
        outlier = self._outlier(value, floor)
        self._level += _LEVEL_GAIN * (value - self._level)
        level = self._levels.excess(self._level, floor) / _SMOOTHED_WIDTHS
        self._levels.add(self._level)
        seasonal = 0.0
        slot = int(at % DAY_S / self._slot_s)
        usual = self._profile.get(slot, value)
        if outlier < 1:  # an outlier in the profile would make tomorrow's normal value look unusual
            self._profile[slot] = usual + _PROFILE_GAIN * (value - usual)
        # the profile needs a whole day before it can be compared
        if at - self._since >= DAY_S:
            self._residual += _RESIDUAL_GAIN * (value - usual - self._residual)
            seasonal = self._residuals.excess(self._residual, floor) / _SMOOTHED_WIDTHS
            self._residuals.add(self._residual)
        if (score := min(_SCORE_MAX, max(outlier, level, seasonal))) < 1:
            return None
        if outlier < 1 and seasonal > level:
            return SeriesDeviation(score, "time_of_day", usual)
        return SeriesDeviation(score, "level" if outlier < 1 else "outlier", median)

    def _outlier(self, value: float, floor: float) -> float:
        """Record a value, and return the sum of its two votes. A value within the usual range gets no vote."""
        score = self._values.excess(value, floor) / _OUTLIER_WIDTHS
        if score:
            score += self._latest.distance(value, _IQR_FLOOR_SHARE * floor) / _OUTLIER_IQRS
        self._latest.add(value)
        self._values.add(value)
        return score


def sibling_outliers(values: Mapping[str, float], floor: float) -> Iterator[tuple[str, SeriesDeviation]]:
    """Yield each sibling whose value is at least twice the median, and far beyond the spread and `floor`."""
    if len(values) < 2:
        return
    others = sorted(values.values())[:-1]  # without the highest value, these are the siblings of any outlier
    usual = statistics.median(others)
    tolerated = max(usual, floor, _SIBLING_DEVIATIONS * statistics.median(abs(it - usual) for it in others))
    for name, value in values.items():
        if value - usual >= tolerated:
            yield name, SeriesDeviation(min(_SCORE_MAX, (value - usual) / tolerated), "siblings", usual)
