"""Forecasts of an evenly spaced time series, each with a 90 % upper bound and its past accuracy.

The code is pure and online, and its memory is bounded. It uses an ensemble of nine simple rules, such as "same as now",
"same as yesterday" and "the trend continues". The forecast is the median of their guesses, weighted by each rule's
recent error. The bound adds a quantile of the forecast's own past errors, and adjusts that quantile after each outcome
(adaptive conformal inference).
"""
# ruff: noqa: FURB136 - in the code of each step, a comparison is cheaper than a call of `min` or `max`

import bisect
import collections
import math
import operator
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from fdn.metrics.query import MetricPoint

__all__ = ("DAY_S", "Forecast", "Forecaster", "SortedWindow", "forecast", "history_needed_s", "resample")

DAY_S: Final = 86_400

_WEEK: Final = 7  # the seasons (days) in a week
_RULES: Final = 9
_SHARPNESS: Final = 8  # a rule with twice the error of the best has 2 ** -8 of its weight
_SCALE_MAX: Final = 3.0  # the largest factor by which the current level may scale an earlier day
# The share of outcomes that the bound should cover, and the step by which `_coverage_level` adapts to reach it.
_COVERAGE: Final = 0.9
_COVERAGE_GAIN: Final = 0.01
_CHECKS_PER_HORIZON: Final = 3
_CHECKS_MIN: Final = 5  # with fewer checked forecasts, the spread of the guesses widens the bound
# The relative error up to which a forecast counts in `within_20`.
_CLOSE: Final = 0.2
_TINY: Final = 1e-12


class Forecast(msgspec.Struct, frozen=True):
    """The expected value of a series at one horizon.

    Attributes:
        median: The value that the series is as likely to exceed as not.
        high: The value that the series stays under 9 times in 10.
        checked: The number of earlier forecasts of this horizon whose outcome is known.
        within_20: The share of the checked forecasts whose median was within 20 % of the outcome; None without any.
        covered: The share of the checked forecasts whose outcome stayed under `high`; None without any.
    """

    median: float
    high: float
    checked: int = 0
    within_20: float | None = None
    covered: float | None = None


class SortedWindow:
    """A sliding window of the last `size` values, kept sorted for quantiles."""

    __slots__ = ("_arrivals", "_size", "ordered")

    def __init__(self, size: int) -> None:
        self._size = size
        self._arrivals: collections.deque[float] = collections.deque()
        self.ordered: list[float] = []

    def add(self, value: float) -> None:
        """Take a value, and drop the oldest from a full window."""
        if len(self._arrivals) == self._size:
            del self.ordered[bisect.bisect_left(self.ordered, self._arrivals.popleft())]
        self._arrivals.append(value)
        bisect.insort(self.ordered, value)

    def quantile(self, share: float) -> float:
        """Return the value that this share of the window lies under; 0 for an empty window."""
        if not (ordered := self.ordered):
            return 0.0
        return ordered[-1 if share >= 1 else int(share * len(ordered)) if share > 0 else 0]


class Forecaster:
    """Forecasts one series at one horizon. It remembers a week and the horizon.

    Args:
        ahead: The horizon, in steps.
        season: The steps of one day, or of another main period.
        peak: Whether to forecast the largest of the next `ahead` values, and not the last of them.
    """

    def __init__(self, ahead: int, season: int, *, peak: bool = False) -> None:
        # `_width` is the number of latest values whose maximum is the outcome.
        self._ahead, self._season, self._width = ahead, season, ahead if peak else 1
        # the steps between two "checks": forecasts that are recorded, and scored once their outcome is known
        self._every = max(1, ahead // _CHECKS_PER_HORIZON)
        self._memory = max(_CHECKS_MIN * _CHECKS_PER_HORIZON, season // self._every)  # in checks
        self._days = [season * (math.ceil(ahead / season) + day) for day in range(_WEEK)]  # lags, in steps
        # The lag in steps of the latest whole week whose outcome is known.
        self._week = _WEEK * season * math.ceil(ahead / (_WEEK * season))
        # For each of the seven earlier days, these pick the level at this time, and the outcome one horizon later.
        self._day_levels = operator.itemgetter(*(-1 - lag for lag in self._days))
        self._day_outcomes = operator.itemgetter(*(ahead - 1 - lag for lag in self._days))
        # The number of values that the longest lag needs.
        self._kept = max(self._days[-1], self._week) + ahead + 1
        self._count = 0
        self._levels: list[float] = []  # the values, smoothed
        self._outcomes: list[float] = []  # for each step, the true value of the forecast target
        self._recent: collections.deque[float] = collections.deque(maxlen=self._width)
        # the forecasts that await their outcome: (step when due, each rule's guess, (median, high))
        self._pending: collections.deque[tuple[int, list[float], tuple[float, float]]] = collections.deque()
        # each rule's moving average of relative error, in the order of `_guesses`
        self._losses = [0.0] * _RULES
        # recent outcomes, and recent changes from the level to the outcome one horizon later
        self._typical, self._rises = SortedWindow(self._memory), SortedWindow(self._memory)
        # Recent values of outcome minus median. Their quantile at `_coverage_level` is the margin of the bound.
        self._errors = SortedWindow(3 * self._memory)
        self._coverage_level = _COVERAGE
        # counts of forecasts: scored, within `_CLOSE` of the outcome, and with the outcome under their bound
        self._checked = self._close = self._covered = 0

    def add(self, value: float) -> None:
        """Take the next value. One that is not finite repeats the value before it."""
        levels, outcomes, recent = self._levels, self._outcomes, self._recent
        if not math.isfinite(value):
            value = recent[-1] if recent else 0.0
        recent.append(value)
        levels.append((levels[-1] + value) / 2 if levels else value)
        outcomes.append(outcome := max(recent))
        self._count = count = self._count + 1
        if (waiting := self._pending) and waiting[0][0] == count:
            _, guesses, (median, high) = waiting.popleft()
            self._check(outcome, guesses, median, high)
        if count % self._every == 0 and count >= self._width:
            self._typical.add(outcome)
            guesses = self._guesses()
            waiting.append((count + self._ahead, guesses, self._combine(guesses)))
        if len(levels) > 2 * self._kept:
            del levels[: -self._kept], outcomes[: -self._kept]

    def predict(self) -> Forecast:
        """Return the forecast from the last value on. It needs at least one value."""
        median, high = self._combine(self._guesses())
        if not (checked := self._checked):
            return Forecast(median, high)
        return Forecast(median, high, checked, self._close / checked, self._covered / checked)

    def _guesses(self) -> list[float]:
        """Return each rule's guess for the horizon. A rule that lacks history falls back to a latest value.

        An *outcome* is the quantity to forecast: the value, or with `peak` the largest of the last `ahead` values. A
        *level* is the smoothed value. The rules, in order:

        1. The latest value.
        2. The latest outcome, which differs from that value only with `peak`.
        3. The level plus the median of its past rises over one horizon.
        4. The latest outcome plus the trend of the last horizon.
        5. The median of the recent outcomes.
        6. The outcome at the target time on the latest day for which it is known.
        7. The median of that outcome over up to seven days, scaled by the current level against those days' level.
        8. The outcome at the target time in the latest week for which it is known.
        9. That outcome, scaled by the current level against that week's level.
        """
        levels, outcomes, ahead = self._levels, self._outcomes, self._ahead
        known, level, same = len(levels), levels[-1], outcomes[-1]
        yesterday = usual_day = last_week = last_week_scaled = same
        if self._days[-1] < known:
            then = self._day_outcomes(outcomes)
            yesterday, usual_level = then[0], sorted(self._day_levels(levels))[_WEEK // 2]
            usual_day = sorted(then)[_WEEK // 2] * _scale(level, usual_level)
        elif days := self._days[: bisect.bisect_left(self._days, known)]:
            yesterday = outcomes[ahead - 1 - days[0]]
            usual_level = _median([levels[-1 - lag] for lag in days])
            usual_day = _median([outcomes[ahead - 1 - lag] for lag in days]) * _scale(level, usual_level)
        if self._week < known:
            last_week = outcomes[ahead - 1 - self._week]
            last_week_scaled = last_week * _scale(level, levels[-1 - self._week])
        seen = known - self._width  # with less history than the horizon, measure the trend over whole days
        base = ahead if seen >= ahead else seen // self._season * self._season
        drift = same + (same - outcomes[-1 - base]) * ahead / base if base > 0 else same
        rises, typicals = self._rises.ordered, self._typical.ordered
        usual_rise = level + rises[len(rises) // 2] if rises else level
        typical = typicals[len(typicals) // 2] if typicals else same
        return [self._recent[-1], same, usual_rise, drift, typical, yesterday, usual_day, last_week, last_week_scaled]

    def _combine(self, guesses: list[float]) -> tuple[float, float]:
        """Return the weighted median of the guesses, and its upper bound."""
        best = min(self._losses) + _TINY
        weights = [(best / (loss + _TINY)) ** _SHARPNESS for loss in self._losses]
        left = sum(weights) / 2
        for rule in sorted(range(_RULES), key=guesses.__getitem__):
            if (left := left - weights[rule]) <= 0:
                break
        median, margin = guesses[rule], self._errors.quantile(self._coverage_level)
        if self._checked < _CHECKS_MIN:
            margin = max(margin, max(guesses) - min(guesses))
        return median, median + margin if margin > 0 else median

    def _check(self, outcome: float, guesses: list[float], median: float, high: float) -> None:
        """Score a past forecast: update the rules' losses, the error windows and the coverage level."""
        self._checked = checked = self._checked + 1
        # The gain gives a plain mean for the first `_memory` checks, and an exponential average afterwards.
        size, gain = abs(outcome) + _TINY, 1 / (checked if checked < self._memory else self._memory)
        losses = self._losses
        for rule, guess in enumerate(guesses):
            losses[rule] += gain * (abs(guess - outcome) / (abs(guess) + size) - losses[rule])
        self._rises.add(outcome - self._levels[-1 - self._ahead])
        self._errors.add(outcome - median)
        self._close += abs(median - outcome) <= _CLOSE * size
        self._covered += (is_covered := outcome <= high + 1e-9 * size)
        # A miss raises the quantile by 0.9 of the gain, and a hit lowers it by 0.1: they balance at 90 % coverage.
        cover = self._coverage_level + _COVERAGE_GAIN * (_COVERAGE - is_covered)
        self._coverage_level = 0.5 if cover < 0.5 else 1.0 if cover > 1.0 else cover


def history_needed_s(ahead_s: float) -> float:
    """Return the history that a forecast needs: twice its horizon, and two days at most."""
    return 2 * min(ahead_s, DAY_S)


def forecast(values: Sequence[float], step_s: float, ahead_s: float, *, peak: bool = False) -> Forecast | None:
    """Forecast a series with one value every `step_s`, oldest first. Return None if it has too little history.

    Args:
        peak: Whether to forecast the largest value within `ahead_s`, and not the value at its end.
    """
    if not values or len(values) * step_s < history_needed_s(ahead_s):
        return None
    forecaster = Forecaster(max(1, round(ahead_s / step_s)), max(1, round(DAY_S / step_s)), peak=peak)
    for value in values:
        forecaster.add(value)
    return forecaster.predict()


def resample(points: Iterable[MetricPoint], step_s: float) -> list[float]:
    """Return one value for each step: a counter's rate, or a gauge's value. A gap repeats the value before it."""
    values: list[float] = []
    last_at = 0.0
    for point in points:
        values += values[-1:] * (round((point.at - last_at) / step_s) - 1)
        values.append(point.value if point.rate is None else point.rate)
        last_at = point.at
    return values


def _median(values: list[float]) -> float:
    values.sort()
    return (values[len(values) // 2] + values[(len(values) - 1) // 2]) / 2


def _scale(level: float, earlier: float) -> float:
    scale = level / earlier if earlier else 1.0
    return _SCALE_MAX if scale > _SCALE_MAX else scale if scale > 1 / _SCALE_MAX else 1 / _SCALE_MAX
