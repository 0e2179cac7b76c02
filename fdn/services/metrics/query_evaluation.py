"""Evaluation of a metrics query over one node's intervals, and merging of several nodes' results. Pure."""

import fnmatch
import functools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from fdn.errors import BadRequest
from fdn.metrics.distribution import Distribution
from fdn.metrics.query import DEPARTED, MetricPoint, MetricSeries, MetricsQuery
from fdn.metrics.readings import Labels, Readings, accumulate

__all__ = ("MetricsInterval", "SeriesMerger", "select")

_POINTS_MAX: Final = 200_000
_TICK_SLACK_S: Final = 5.0  # an interval ends a little after the step that it belongs to
# the labels that `*` in `by` does not select
_HIDDEN: Final = ("node", DEPARTED)
# a series' name, labels and kind
_Key = tuple[str, Labels, str]


class MetricsInterval(NamedTuple):
    """The change of all metrics between two times, which are in seconds since 1970."""

    start: float
    end: float
    readings: Readings


class _FirstInterval(NamedTuple):
    """A node's first interval, which can be longer than a step. `covered_s` has the node's seconds in each step."""

    start: float
    end: float
    rate: float
    covered_s: dict[float, float]


class SeriesMerger:
    """Adds up series with equal name, labels and kind. It takes ownership of the series that it is given.

    A rate is the sum of the counts divided by the period, also if a node ran for only a part of that period.

    A node that begins its history late has one point for all earlier time. With `step_s`, the mean rate of that point
    also counts in the steps that the other nodes report for that time. Otherwise the sum would dip there.
    """

    def __init__(self, step_s: float | None = None) -> None:
        self.series: dict[_Key, MetricSeries] = {}
        self._step_s = step_s or 0.0
        self._first_intervals: list[tuple[MetricSeries, _FirstInterval]] = []

    def add(self, more: Iterable[MetricSeries]) -> "SeriesMerger":
        """Merge `more`, and return this merger."""
        for series in more:
            existing = self.series.setdefault((series.name, tuple(sorted(series.labels.items())), series.kind), series)
            if self._step_s and (first := _long_first_interval(series)):
                self._first_intervals.append((existing, first))
            if existing is series:
                continue
            _add(existing, series)
            existing.stale_s = max(existing.stale_s, series.stale_s)
            existing.bucket_width = max(existing.bucket_width, series.bucket_width)
            points = {point.at: point for point in existing.points}
            for point in series.points:
                if points.setdefault(point.at, point) is not point:
                    _add(points[point.at], point)
            existing.points = [points[at] for at in sorted(points)]
        return self

    def sorted(self) -> list[MetricSeries]:
        """Return the series sorted by name and labels, with all rates of a step computed over the same duration."""
        seconds: dict[float | None, float] = {}  # by the start of the step; None for the whole period
        points = [pair for it in self.series.values() for pair in ((None, it), *((one.at, one) for one in it.points))]
        for at, point in points:
            seconds[at] = max(seconds.get(at, 0.0), point.seconds)
        for at, point in points:
            _rescale_rate(point, seconds[at])
        while self._first_intervals:
            _spread(*self._first_intervals.pop(), self._step_s)
        return [self.series[key] for key in sorted(self.series)]


class _Period:
    """Accumulates the intervals from `since` to `until`.

    A coarse interval may reach beyond these bounds, and then contributes its mean rate.
    """

    def __init__(self, since: float, until: float) -> None:
        self._since, self._until = since, until
        self.start, self.end = math.inf, -math.inf
        self.readings: Readings = {}

    def extend(self, interval: MetricsInterval) -> None:
        self.start, self.end = min(self.start, interval.start), max(self.end, interval.end)
        accumulate(self.readings, interval.readings)

    def series(self, kept: Callable[[str, Labels], dict[str, str] | None], *, ended: bool) -> Iterator[MetricSeries]:
        """Yield the series. With `ended`, a gauge that has disappeared has the value 0, and keeps its peak."""
        seconds = max(0.0, self.end - self.start)
        covered_s = max(0.0, min(self.end, self._until) - max(self.start, self._since))
        for name, metric in self.readings.items():
            for stored, value in ((dict.fromkeys(metric.ranges, 0) if ended else {}) | metric.series).items():
                if (labels := kept(name, stored)) is None:
                    continue
                series = MetricSeries(at=self.start, name=name, kind=metric.kind, labels=labels, help=metric.help)
                series.value, series.seconds = value.count if isinstance(value, Distribution) else value, covered_s
                series.distribution = value if isinstance(value, Distribution) else None
                series.bucket_width = metric.bucket_width
                if metric.kind == "gauge":
                    series.min, series.max = metric.range_of(stored)
                else:
                    series.rate = series.value / seconds if seconds else 0.0
                yield series


def select(
    query: MetricsQuery,
    intervals: Iterable[MetricsInterval],
    labels_of: Callable[[str, Labels], dict[str, str]],
    since: float = -math.inf,
) -> list[MetricSeries]:
    """Filter and group one node's intervals, which come oldest first.

    Args:
        labels_of: Returns all labels of a stored series, `node` included.
        since: The start of the period, widened to a whole interval.

    Raises:
        BadRequest: The result would have too many points.
    """
    by = ["*"] if query.by is None else query.by

    @functools.cache
    def kept(name: str, stored: Labels) -> dict[str, str] | None:
        """Return the labels by which a stored series is grouped, or None if `where` excludes it."""
        labels = labels_of(name, stored)
        if not all(label in labels and _matches(labels[label], value) for label, value in query.where.items()):
            return None
        return {label: value for label, value in labels.items() if label in by or ("*" in by and label not in _HIDDEN)}

    whole = _Period(since, math.inf)
    steps: dict[float, _Period] = {}
    for interval in intervals:
        whole.extend(interval)
        if query.step_s:
            # The moment that decides the interval's step: shortly before its end, but not before its middle.
            inside = max((interval.start + interval.end) / 2, interval.end - _TICK_SLACK_S)
            at = inside // query.step_s * query.step_s
            steps.setdefault(at, _Period(max(at, since), at + query.step_s)).extend(interval)
    merged = SeriesMerger().add(whole.series(kept, ended=bool(query.step_s)))
    if len(steps) * len(merged.series) > _POINTS_MAX:
        raise BadRequest(f"the answer has more than {_POINTS_MAX} points", hint="select fewer series, or raise step")
    for at in sorted(steps):
        found = SeriesMerger().add(steps.pop(at).series(kept, ended=True)).series
        for key, series in merged.series.items():
            if (one := found.get(key)) is not None:
                figures = {name: getattr(one, name) for name in MetricPoint.__struct_fields__}
                series.points.append(MetricPoint(**{**figures, "at": at}))
            elif series.kind != "gauge":
                empty = Distribution() if series.kind == "histogram" else None
                series.points.append(MetricPoint(at=at, rate=0.0, distribution=empty))
    return [merged.series[key] for key in sorted(merged.series)]


def _matches(value: str, pattern: str) -> bool:
    return value == pattern or fnmatch.fnmatchcase(value, pattern)


def _long_first_interval(series: MetricSeries) -> _FirstInterval | None:
    """Return the time that the first point of a node's series stands for, if it begins before the point's step."""
    first = series.points[0] if series.points else None
    if first is None or not first.rate or not first.seconds:
        return None
    end = series.at + first.value / first.rate
    if not series.at < first.at < end:
        return None
    return _FirstInterval(
        start=series.at, end=end, rate=first.rate, covered_s={it.at: it.seconds for it in series.points}
    )


def _spread(merged: MetricSeries, first: _FirstInterval, step_s: float) -> None:
    """Add the mean rate of a node's first interval to the parts of steps that the node's own points leave out."""
    for point in merged.points:
        overlap_s = min(first.end, point.at + step_s) - max(first.start, point.at)
        lacking_s = min(overlap_s, point.seconds - first.covered_s.get(point.at, 0.0))
        if lacking_s > 0 and point.rate is not None:
            point.rate += first.rate * lacking_s / point.seconds


def _rescale_rate(point: MetricPoint, seconds: float) -> None:
    """Rescale a point's rate to a longer duration."""
    if point.rate and 0 < point.seconds < seconds:
        point.rate *= point.seconds / seconds
    point.seconds = max(point.seconds, seconds)


def _add(total: MetricPoint, more: MetricPoint) -> None:
    """Add `more` to `total`. Both rates are first rescaled in place to the longer of the two durations."""
    total.at = min(total.at, more.at)
    total.value += more.value
    _rescale_rate(total, more.seconds)
    _rescale_rate(more, total.seconds)
    if total.rate is not None and more.rate is not None:
        total.rate += more.rate
    if ends := [end for end in (total.min, total.max, more.min, more.max) if end is not None]:
        numbers = [end for end in ends if not math.isnan(end)] or ends
        total.min, total.max = min(numbers), max(numbers)
    if total.distribution is not None and more.distribution is not None:
        total.distribution.merge(more.distribution)
