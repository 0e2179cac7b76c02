"""Answers a query from one node's intervals, and merges the answers of several nodes. Pure."""

import fnmatch
import functools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from fdn.errors import BadRequest
from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricPoint, MetricSeries, MetricsQuery
from fdn.metrics.readings import Labels, Readings, Value, accumulate

__all__ = ("MetricsInterval", "SeriesMerger", "select")

_POINTS_MAX: Final = 200_000
_TICK_SLACK_S: Final = 5.0  # an interval ends a little after the step that it belongs to
_Key = tuple[str, Labels, str]


class MetricsInterval(NamedTuple):
    """What changed between two times, in seconds since 1970."""

    start: float
    end: float
    readings: Readings


class SeriesMerger:
    """Adds up series with equal name, labels and kind. It takes ownership of the series that it is given."""

    def __init__(self) -> None:
        self.series: dict[_Key, MetricSeries] = {}

    def add(self, more: Iterable[MetricSeries]) -> "SeriesMerger":
        """Merge `more`, and return this merger."""
        for series in more:
            held = self.series.setdefault((series.name, tuple(sorted(series.labels.items())), series.kind), series)
            if held is series:
                continue
            _add(held, series)
            if ends := [end for end in (held.min, held.max, series.min, series.max) if end is not None]:
                held.min, held.max = min(ends), max(ends)
            points = {point.at: point for point in held.points}
            for point in series.points:
                if points.setdefault(point.at, point) is not point:
                    _add(points[point.at], point)
            held.points = [points[at] for at in sorted(points)]
        return self

    def sorted(self) -> list[MetricSeries]:
        """Return the series by name and labels."""
        return [self.series[key] for key in sorted(self.series)]


class _Period:
    def __init__(self) -> None:
        self.start, self.seconds = math.inf, 0.0
        self.readings: Readings = {}

    def extend(self, interval: MetricsInterval) -> None:
        self.start = min(self.start, interval.start)
        self.seconds += interval.end - interval.start
        accumulate(self.readings, interval.readings)

    def series(self, kept: Callable[[str, Labels], dict[str, str] | None]) -> Iterator[MetricSeries]:
        for name, metric in self.readings.items():
            for stored, value in metric.series.items():
                if (labels := kept(name, stored)) is not None:
                    series = MetricSeries(at=self.start, name=name, kind=metric.kind, labels=labels, help=metric.help)
                    yield self._filled(series, value)

    def _filled(self, series: MetricSeries, value: Value) -> MetricSeries:
        series.value, series.distribution = (value.count, value) if isinstance(value, Distribution) else (value, None)
        if series.kind == "gauge":
            series.min = series.max = series.value
        else:
            series.rate = series.value / self.seconds if self.seconds > 0 else 0.0
        return series


def select(
    query: MetricsQuery, intervals: Iterable[MetricsInterval], labels_of: Callable[[str, Labels], dict[str, str]]
) -> list[MetricSeries]:
    """Filter and group one node's intervals, which come oldest first.

    Args:
        labels_of: Returns all labels of a stored series, `node` included.

    Raises:
        BadRequest: The answer would have too many points.
    """
    by = ["*"] if query.by is None else query.by

    @functools.cache
    def kept(name: str, stored: Labels) -> dict[str, str] | None:
        labels = labels_of(name, stored)
        if not all(label in labels and _matches(labels[label], value) for label, value in query.where.items()):
            return None
        return {label: value for label, value in labels.items() if label in by or ("*" in by and label != "node")}

    whole = _Period()
    steps: dict[float, _Period] = {}
    for interval in intervals:
        whole.extend(interval)
        if query.step_s:
            inside = max((interval.start + interval.end) / 2, interval.end - _TICK_SLACK_S)
            steps.setdefault(inside // query.step_s * query.step_s, _Period()).extend(interval)
    merged = SeriesMerger().add(whole.series(kept))
    if len(steps) * len(merged.series) > _POINTS_MAX:
        raise BadRequest(f"the answer has more than {_POINTS_MAX} points", hint="select fewer series, or raise step")
    for at in sorted(steps):
        found = SeriesMerger().add(steps.pop(at).series(kept)).series
        for key, series in merged.series.items():
            if (one := found.get(key)) is not None:
                series.points.append(MetricPoint(at=at, value=one.value, rate=one.rate, distribution=one.distribution))
            elif series.kind != "gauge":
                empty = Distribution() if series.kind == "histogram" else None
                series.points.append(MetricPoint(at=at, rate=0.0, distribution=empty))
    return merged.sorted()


def _matches(value: str, pattern: str) -> bool:
    return value == pattern or fnmatch.fnmatchcase(value, pattern)


def _add(total: MetricPoint, more: MetricPoint) -> None:
    total.at = min(total.at, more.at)
    total.value += more.value
    if total.rate is not None and more.rate is not None:
        total.rate += more.rate
    if total.distribution is not None and more.distribution is not None:
        total.distribution.merge(more.distribution)
