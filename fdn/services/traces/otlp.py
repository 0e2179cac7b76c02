"""Converts assembled traces to OTLP/JSON: the body that a collector accepts at `/v1/traces`. Pure."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

__all__ = ("to_otlp",)

_SERVER, _CLIENT, _CONSUMER = 2, 3, 5
_STATUS_ERROR: Final = 2
_FIELDS: Final = ("caller", "transit_ms", "queued_ms", "waiting_ms", "working_ms", "critical_ms")


def to_otlp(traces: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Convert replies of `fdn.trace.get` to OTLP/JSON. Each service on each node or client is one resource."""
    resources: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for trace in traces:
        for row in trace["spans"]:
            service = row["target"].rpartition(".")[0] or row["target"]
            resources.setdefault((service, row.get("client") or row["node"]), []).append(_span(trace, row))
    return {
        "resourceSpans": [
            {
                "resource": {"attributes": _attributes({"service.name": service, "service.instance.id": node})},
                "scopeSpans": [{"scope": {"name": "fdn"}, "spans": spans}],
            }
            for (service, node), spans in resources.items()
        ]
    }


def _span(trace: Mapping[str, Any], row: Mapping[str, Any]) -> dict[str, Any]:
    start_ns = round(trace["at"] * 1e9) + round(row["start_ms"] * 1e6)
    span = {
        "traceId": trace["trace_id"],
        "spanId": row["span_id"],
        "parentSpanId": row["parent_id"],
        "name": row["target"],
        "kind": _CLIENT if not row["recorded"] else _SERVER if row["kind"] == "call" else _CONSUMER,
        "startTimeUnixNano": str(start_ns),
        "endTimeUnixNano": str(start_ns + round(row["duration_ms"] * 1e6)),
        "attributes": _attributes({"rpc.system": "fdn", **{f"fdn.{key}": row[key] for key in _FIELDS}}),
    }
    if row.get("client"):
        span["attributes"] += _attributes({"fdn.client": row["client"], "fdn.node": row["node"]})
    if error := row["error"]:
        span["status"] = {"code": _STATUS_ERROR, "message": f"{error['type']}: {error['message']}"}
        place = {"code.file.path": error["file"], "code.line.number": error["line"]} if error["file"] else {}
        span["attributes"] += _attributes({"error.type": error["type"], **place})
    return span


def _attributes(values: Mapping[str, str | float | None]) -> list[dict[str, Any]]:
    names = {str: "stringValue", int: "intValue", float: "doubleValue"}
    return [{"key": key, "value": {names[type(value)]: value}} for key, value in values.items() if value is not None]
