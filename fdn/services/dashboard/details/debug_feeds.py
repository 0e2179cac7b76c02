"""The dashboard's feeds of stacks and log lines."""

import zlib
from typing import Any, Final

from fdn.runtime.diagnostics.log_ring import clipped
from fdn.services.dashboard.details.queries import Parameters, SystemRequester, given, selection

__all__ = ("logs", "stacks")

_ROWS_MAX: Final = 100
_SEARCHED_MAX: Final = 1000  # a member of 0.6.0 selects by neither time nor text, so this feed searches its reply
_MESSAGE_CHARS_MAX: Final = 2000


async def stacks(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The folded stacks of `node` or of all nodes. With `service`, only the stacks that run that service."""
    nodes = _nodes(parameters)
    if "service" in parameters and nodes is None:
        nodes = [
            each["node"] for each in await send_request("fdn.node.services") if each["service"] == parameters["service"]
        ]
    reply = await send_request("fdn.debug.stacks", {"nodes": nodes, **given(parameters, "service")})
    return {
        "stacks": reply["stacks"][:_ROWS_MAX],
        "omitted": len(reply["stacks"][_ROWS_MAX:]),
        "missing": reply["missing"],
    }


async def logs(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The newest log lines of the selected range, filtered by `node`, `service`, `level`, `trace_id` and `text`."""
    start, end = selection(parameters)
    text = parameters.get("text", "").lower()
    query = {
        "nodes": _nodes(parameters),
        "level": int(parameters.get("level", 0)),
        "limit": _SEARCHED_MAX if start or text else _ROWS_MAX,
        "text": text,
        "until": end if start else 0.0,
    }
    reply = await send_request("fdn.debug.logs", query | given(parameters, "service", "trace_id"))
    rows = [
        row | {"message": clipped(row["message"], _MESSAGE_CHARS_MAX)}
        for row in reply["lines"]
        if start <= row["at"] <= end and text in row["message"].lower()
    ]
    lines = {f"{zlib.crc32(ascii(row).encode()):x}": row for row in rows[-_ROWS_MAX:]}
    is_cut = len(rows) > _ROWS_MAX or (len(reply["lines"]) == query["limit"] and reply["lines"][0]["at"] >= start)
    return {"lines": lines, "truncated": is_cut, "missing": reply["missing"]}


def _nodes(parameters: Parameters) -> list[str] | None:
    return [parameters["node"]] if "node" in parameters else None
