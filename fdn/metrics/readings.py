"""The values of all series at one moment or over one interval, and their arithmetic. Pure."""

import math
from typing import Literal, TypeAlias

import msgspec

from fdn.metrics.distribution import Distribution

__all__ = ("Labels", "MetricKind", "MetricValues", "Readings", "Value", "accumulate", "fold_value", "readings_delta")

MetricKind: TypeAlias = Literal["counter", "gauge", "histogram"]
Labels: TypeAlias = tuple[tuple[str, str], ...]
Value: TypeAlias = int | float | Distribution


class MetricValues(msgspec.Struct, array_like=True):
    """The series of one metric. `ranges` has the lowest and highest value of each gauge that has changed.

    `bucket_width` is the number of a histogram's buckets that the history has merged into one.
    """

    kind: MetricKind
    series: dict[Labels, Value]
    help: str = ""
    ranges: dict[Labels, tuple[int | float, int | float]] = {}
    bucket_width: int = 1

    def range_of(self, labels: Labels) -> tuple[int | float, int | float]:
        """Return the lowest and the highest value of a gauge."""
        if labels in self.ranges:
            return self.ranges[labels]
        value = self.series[labels]
        return (value.count, value.count) if isinstance(value, Distribution) else (value, value)


Readings: TypeAlias = dict[str, MetricValues]


def fold_value(total: Value | None, more: Value) -> Value:
    """Return the sum of two values. `total` may be changed in place; `more` never is."""
    if not isinstance(more, Distribution):
        return total + more if isinstance(total, int | float) else more
    if not isinstance(total, Distribution):
        return more.copy()
    total.merge(more)
    return total


def readings_delta(now: Readings, earlier: Readings, *, keep_idle: bool) -> Readings:
    """Return the increase of counters and histograms, and the current value of gauges."""
    changed = {}
    for name, metric in now.items():
        before = earlier[name].series if name in earlier and metric.kind != "gauge" else {}
        series = {labels: _minus(value, before.get(labels)) for labels, value in metric.series.items()}
        if metric.kind != "gauge" and not keep_idle:
            # Drop the idle series: histograms without samples, and counters without an increase.
            series = {labels: value for labels, value in series.items() if getattr(value, "count", value)}
        if series or metric.kind == "gauge":  # an empty gauge is kept, because it ends the series of earlier intervals
            changed[name] = MetricValues(metric.kind, series, metric.help if keep_idle else "", metric.ranges)
    return changed


def accumulate(total: Readings, later: Readings) -> None:
    """Extend `total` by the following interval: increases add up; gauges take the later values and keep peaks."""
    for name, metric in later.items():
        if name not in total or total[name].kind != metric.kind:
            total[name] = MetricValues(metric.kind, {})
        held = total[name]
        held.help = metric.help
        held.bucket_width = max(held.bucket_width, metric.bucket_width)
        if metric.kind != "gauge":
            for labels, value in metric.series.items():
                held.series[labels] = fold_value(held.series.get(labels), value)
            continue
        for labels in {*held.series, *metric.series, *metric.ranges}:
            ranges = (it.range_of(labels) for it in (held, metric) if labels in it.series or labels in it.ranges)
            ends = [end for each in ranges for end in each if not math.isnan(end)]
            if ends and not min(ends) == max(ends) == metric.series.get(labels):
                held.ranges[labels] = min(ends), max(ends)
        held.series = dict(metric.series)


def _minus(value: Value, before: Value | None) -> Value:
    if isinstance(value, Distribution):
        return value.since(before) if isinstance(before, Distribution) else value
    return value - before if isinstance(before, int | float) and before <= value else value
