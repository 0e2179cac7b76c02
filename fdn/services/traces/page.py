"""The dashboard's feeds of traces and errors."""

from typing import Any, Final

from fdn.services.dashboard.details.queries import Parameters, SystemRequester, given, request_typed, selection
from fdn.services.traces.requests import GetTrace, ListErrors, ListTraces

__all__ = ("ACTIONS", "FEEDS")

_ROWS_MAX: Final = 100
_SEARCHED_MAX: Final = 1000  # a selected time range is searched among this many of the newest traces


async def traces(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the newest kept traces of the selected time range, filtered by `only`, `target` and `prefix`."""
    start, end = selection(parameters)
    query: dict[str, Any] = {
        "limit": _SEARCHED_MAX if start else _ROWS_MAX,
        **given(parameters, "only", "target", "prefix"),
    }
    reply = await request_typed(send_request, ListTraces(**query))
    rows = [row for row in reply["traces"] if start <= row["at"] <= end]
    shown, is_truncated = {row["trace_id"]: row for row in rows[:_ROWS_MAX]}, len(reply["traces"]) == query["limit"]
    return {"traces": shown, "truncated": is_truncated or len(rows) > _ROWS_MAX, "missing": reply["missing"]}


async def trace(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the trace that the parameter `id` names."""
    return {**await request_typed(send_request, GetTrace(parameters["id"])), "answered": None}


async def errors(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the error groups of `target`. A time range selects groups, but does not reduce their counts."""
    start, end = selection(parameters)
    reply = await request_typed(send_request, ListErrors(**given(parameters, "target")))
    groups = [row | {"nodes": None} for row in reply["groups"] if start <= row["last_at"] and row["first_at"] <= end]
    return {"groups": groups, **given(reply, "truncated", "missing")}


FEEDS: Final = {"traces": traces, "trace": trace, "errors": errors}
ACTIONS: Final[dict[str, Any]] = {}
