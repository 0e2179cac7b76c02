"""The values of all series at one moment or over one interval, and their arithmetic. Pure."""

from typing import Literal, TypeAlias

import msgspec

from fdn.metrics.distribution import Distribution

__all__ = ("Labels", "MetricKind", "MetricValues", "Readings", "Value", "accumulate", "change", "fold_value")

MetricKind: TypeAlias = Literal["counter", "gauge", "histogram"]
Labels: TypeAlias = tuple[tuple[str, str], ...]
Value: TypeAlias = int | float | Distribution


class MetricValues(msgspec.Struct, array_like=True):
    """The series of one metric."""

    kind: MetricKind
    series: dict[Labels, Value]
    help: str = ""


Readings: TypeAlias = dict[str, MetricValues]


def fold_value(total: Value | None, more: Value) -> Value:
    """Return the sum of two values. `total` may be changed in place; `more` never is."""
    if not isinstance(more, Distribution):
        return total + more if isinstance(total, int | float) else more
    if not isinstance(total, Distribution):
        return more.copy()
    total.merge(more)
    return total


def change(now: Readings, earlier: Readings, *, keep_idle: bool) -> Readings:
    """Return the increase of counters and histograms, and the current value of gauges."""
    changed = {}
    for name, metric in now.items():
        before = earlier[name].series if name in earlier and metric.kind != "gauge" else {}
        series = {labels: _minus(value, before.get(labels)) for labels, value in metric.series.items()}
        if metric.kind != "gauge" and not keep_idle:
            series = {labels: value for labels, value in series.items() if getattr(value, "count", value)}
        if series:
            changed[name] = MetricValues(metric.kind, series, metric.help if keep_idle else "")
    return changed


def accumulate(total: Readings, later: Readings) -> None:
    """Extend `total` by the following interval: increases add up, and gauges take the later values."""
    for name, metric in later.items():
        if name not in total or total[name].kind != metric.kind or metric.kind == "gauge":
            total[name] = MetricValues(metric.kind, {})
        total[name].help, series = metric.help, total[name].series
        for labels, value in metric.series.items():
            series[labels] = fold_value(series.get(labels), value)


def _minus(value: Value, before: Value | None) -> Value:
    if isinstance(value, Distribution):
        return value.since(before) if isinstance(before, Distribution) else value
    return value - before if isinstance(before, int | float) and before <= value else value
