"""OpenTelemetry's JSON encoding of metrics: the body of an OTLP/HTTP export request. Pure."""

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

from fdn.metrics.distribution import SCALE
from fdn.metrics.query import MetricSeries

__all__ = ("as_otlp",)

_CUMULATIVE: Final = {"aggregationTemporality": 2}
_KINDS: Final[Mapping[str, tuple[str, Mapping[str, Any]]]] = {
    "counter": ("sum", {**_CUMULATIVE, "isMonotonic": True}),
    "gauge": ("gauge", {}),
    "histogram": ("exponentialHistogram", _CUMULATIVE),
}


def as_otlp(series: Iterable[MetricSeries], cluster: str, now: float) -> dict[str, Any]:
    """Encode totals since the nodes' start. `now` is in seconds since 1970."""
    metrics: dict[tuple[str, str], dict[str, Any]] = {}
    for each in series:
        field, options = _KINDS[each.kind]
        empty = {"name": each.name, "description": each.help, field: {**options, "dataPoints": []}}
        metrics.setdefault((each.name, each.kind), empty)[field]["dataPoints"].append(_point(each, now))
    scope = {"scope": {"name": "fdn"}, "metrics": list(metrics.values())}
    resource = {"attributes": _attributes({"service.name": cluster})}
    return {"resourceMetrics": [{"resource": resource, "scopeMetrics": [scope]}]}


def _point(series: MetricSeries, now: float) -> dict[str, Any]:
    point: dict[str, Any] = {
        "attributes": _attributes(series.labels),
        "startTimeUnixNano": str(int(series.at * 1e9)),
        "timeUnixNano": str(int(now * 1e9)),
    }
    samples, value = series.distribution, series.value
    if samples is None:
        special = "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
        return point | {"asDouble": value if math.isfinite(value) else special}
    point |= {"count": str(samples.count), "sum": samples.sum, "scale": SCALE, "zeroCount": str(samples.zeros)}
    for side, buckets in (("positive", samples.positive), ("negative", samples.negative)):
        if buckets:  # OpenTelemetry numbers a bucket by its lower bound
            counts = [str(buckets.get(index, 0)) for index in range(min(buckets), max(buckets) + 1)]
            point[side] = {"offset": min(buckets) - 1, "bucketCounts": counts}
    return point


def _attributes(labels: Mapping[str, str]) -> list[dict[str, Any]]:
    return [{"key": key, "value": {"stringValue": value}} for key, value in labels.items()]
