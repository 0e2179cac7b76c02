"""The terms of alert rules, such as `rate(fdn_messages_total{direction=in})`, and their values. Pure."""

import fnmatch
import math
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

from fdn.errors import ConfigError
from fdn.events.patterns.sentences import SentenceReader
from fdn.metrics.distribution import Distribution
from fdn.metrics.query import MetricSeries, MetricsQuery

__all__ = ("FUNCTIONS", "RuleTerm", "read_term")

_QUANTILES: Final = {"p50": 0.5, "p90": 0.9, "p95": 0.95, "p99": 0.99, "p999": 0.999}
FUNCTIONS: Final = ("rate", "increase", "slope", "absent", "min", "max", "mean", *_QUANTILES)
_SLOPE_POINTS_MIN: Final = 3


class RuleTerm(NamedTuple):
    """One operand of a rule: a metric, an optional function, and label filters that apply only to this operand."""

    function: str
    metric: str
    labels: dict[str, str]

    def __str__(self) -> str:
        labels = ",".join(map("=".join, self.labels.items()))
        metric = f"{self.metric}{{{labels}}}" if labels else self.metric
        return f"{self.function}({metric})" if self.function else metric

    def selects(self, series: MetricSeries) -> bool:
        """Return whether the series matches this term's metric and labels."""
        return MetricsQuery([self.metric]).wants(series.name) and all(
            (value := series.labels.get(label)) is not None and (value == it or fnmatch.fnmatchcase(value, it))
            for label, it in self.labels.items()
        )

    def value(self, series: Sequence[MetricSeries], window_s: float) -> float | None:
        """Return the term's value over the given series: None without samples, and NaN if the evidence is missing.

        Raises:
            ConfigError: The function does not fit the kind of the metric.
        """
        function, kind = self.function, series[0].kind
        if (not function and kind != "histogram") or (function == "increase" and kind != "gauge"):
            return sum(each.value for each in series)
        if function == "rate" and kind != "gauge":
            return sum(each.rate or 0.0 for each in series)
        if function == "slope" and kind == "gauge":
            slopes = [slope for each in series if not math.isnan(slope := _slope(each, window_s))]
            return sum(slopes) if slopes else math.nan
        if function in ("min", "max") and kind == "gauge":
            ends = [end for each in series if not math.isnan(end := getattr(each, function) or 0)]
            return float((min if function == "min" else max)(ends, default=math.nan))
        if function in ("mean", *_QUANTILES) and kind == "histogram":
            merged = Distribution()
            for each in series:
                merged.merge(each.distribution or Distribution())
            return merged.mean if function == "mean" else merged.quantile(_QUANTILES[function])
        raise ConfigError(f"{self} does not fit a {kind}; choose another function")


def read_term(reader: SentenceReader) -> RuleTerm:
    """Consume `METRIC` or `FUNCTION(METRIC)`. `{LABEL=VALUE, ...}` may follow the metric."""
    function = reader.take(rf"(?:{'|'.join(FUNCTIONS)})\s*\(").lower().rstrip("( \t")
    metric, labels = reader.take(r"[a-z_:][\w:]*") or reader.fail("the name of a metric"), dict[str, str]()
    if reader.take(r"\{"):
        while not labels or reader.take(","):
            label = reader.take(r"\w+") or reader.fail("the name of a label")
            if not reader.take("==?"):
                reader.fail("=")
            quoted = reader.take("\"[^\"]*\"|'[^']*'")
            labels[label] = quoted[1:-1] if quoted else reader.take(r"[^\s,}~]+") or reader.fail("a value")
        if not reader.take(r"\}"):
            reader.fail("}")
    if function and not reader.take(r"\)"):
        reader.fail(")")
    return RuleTerm(function, metric, labels)


def _slope(series: MetricSeries, window_s: float) -> float:
    """Return the least-squares slope per second, or NaN until the history covers half of the window."""
    points = [(it.at + it.seconds, it.value) for it in series.points if math.isfinite(it.value)]
    if len(points) < _SLOPE_POINTS_MIN or points[-1][0] - points[0][0] < window_s / 2:
        return math.nan
    return statistics.linear_regression([at - points[0][0] for at, _ in points], [it for _, it in points]).slope
