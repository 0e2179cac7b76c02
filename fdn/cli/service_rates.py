"""The merged table of `fdn service stats`: rates, errors and durations at the receivers and at the callers."""

from typing import TYPE_CHECKING, Any, Final

from fdn.cli.options import Invocation
from fdn.cli.output import Column
from fdn.services.metrics.commands import emit_merged, figure_column, query_cluster

if TYPE_CHECKING:
    from fdn.metrics.query import MetricsResult

__all__ = ("GROUPINGS", "emit_rates", "read_rates")

GROUPINGS: Final = {"method": ("target",), "service": ("service",), "node": ("service", "node")}
_SIDES: Final = {"in": "receiver", "out": "caller"}
_QUANTILES: Final = {"p50_ms": 0.5, "p90_ms": 0.9, "p99_ms": 0.99}


def read_rates(client: Any, service: str | None, by: str, last: float | None) -> "MetricsResult":
    """Query the calls and casts of one service, or of all."""
    names = ["fdn_message_duration_seconds", "fdn_message_errors_total"]
    labels = [*GROUPINGS[by], "kind", "direction"]
    return query_cluster(client, names=names, where={"service": service or "*"}, by=labels, last_s=last)


def emit_rates(invocation: Invocation, result: "MetricsResult", by: str, last: float | None) -> int:
    """Print the result of `read_rates`, and return the exit status."""
    errors = {frozenset(each.labels.items()): each.value for each in result.series if each.kind == "counter"}
    keys = (*GROUPINGS[by], "kind")
    rows = [
        {
            **{key: each.labels[key] for key in keys},
            "side": _SIDES[each.labels["direction"]],
            "count": each.value,
            "rate": each.rate,
            "errors": errors.get(frozenset(each.labels.items()), 0),
            **{key: (seconds := each.quantile(q)) and seconds * 1000 for key, q in _QUANTILES.items()},
        }
        for each in sorted(result.series, key=lambda each: [each.labels[key] for key in keys])
        if each.kind == "histogram"
    ]
    columns = [*map(Column, (*keys, "side")), *map(figure_column, ("count", "rate", "errors", *_QUANTILES))]
    return emit_merged(invocation, result, rows, columns, last)
