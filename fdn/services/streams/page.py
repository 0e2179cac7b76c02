"""The feeds of durable streams and their dead letters, and the actions on dead letters."""

import asyncio
import functools
from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import BadRequest
from fdn.services.dashboard.details.queries import Parameters, SystemAsk, given, history

__all__ = ("ACTIONS", "FEEDS")

_ROWS_MAX: Final = 50
_BACKLOG: Final = {
    "fdn_consumer_lag_events": "lag",
    "fdn_consumer_lag_seconds": "lag_s",
    "fdn_consumer_dead_letters": "dead",
}


async def streams(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """One page of the streams whose names follow `after`. A node without streams does not load their code."""
    query = {"limit": _ROWS_MAX, **given(parameters, "after")}
    rows = await ask("fdn.stream.ls", query) if await ask("fdn.stream.subjects", {}) else []
    asked = (ask("fdn.stream.groups", {"stream": row["name"]}) for row in rows)
    for row, groups in zip(rows, await asyncio.gather(*asked, return_exceptions=True), strict=True):
        if isinstance(groups, BaseException):
            row["problem"] = row["problem"] or str(groups)
        else:
            row |= {"dead": sum(it["dead"] for it in groups), "lag": max((it["lag"] for it in groups), default=None)}
    return {"streams": {row["name"]: row for row in rows}, "next": rows[-1]["name"] if len(rows) == _ROWS_MAX else None}


async def stream(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """The stream `name` with its consumer groups, and its newest dead letters after the first `offset`."""
    name, offset = parameters["name"], int(parameters.get("offset", 0))
    info, groups, dead = await asyncio.gather(
        ask("fdn.stream.info", {"name": name}),
        ask("fdn.stream.groups", {"stream": name}),
        ask("fdn.stream.dead.ls", {"stream": name, "limit": _ROWS_MAX, "newest": True, "offset": offset}),
    )
    letters = {row["id"]: row for row in dead["letters"]}
    return {"info": info, "groups": {row["group"]: row for row in groups}, "letters": letters, "total": dead["total"]}


async def group_history(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """The backlog of each group of the stream `name` over the period."""
    name = parameters["name"]
    holders = (await ask("fdn.stream.info", {"name": name}))["holders"]
    return await history(ask, parameters, _BACKLOG, "group", where={"stream": name}, members=holders)


async def retry_all(ask: SystemAsk, fields: Mapping[str, Any]) -> None:
    """Retry every dead letter of one group."""
    if not fields["group"]:
        raise BadRequest("retrying all dead letters needs a group")
    await ask("fdn.stream.dead.retry", {"stream": fields["stream"], "group": fields["group"]})


async def letter(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """The error and the traceback of one dead letter, without its payload."""
    return given(await ask("fdn.stream.dead.show", _one_letter(parameters)), "error", "traceback")


async def settle(verb: str, ask: SystemAsk, fields: Mapping[str, Any]) -> None:
    """Retry or drop one dead letter."""
    await ask(f"fdn.stream.dead.{verb}", _one_letter(fields))


def _one_letter(fields: Mapping[str, Any]) -> dict[str, Any]:
    if (sequence := int(fields["sequence"])) < 1 or not fields["group"]:  # the request would select all letters
        raise BadRequest("a dead letter needs its group and its sequence number")
    return {"stream": fields["stream"], "group": fields["group"], "sequence": sequence}


FEEDS: Final = {"streams": streams, "stream": stream, "group_history": group_history, "letter": letter}
ACTIONS: Final = {
    "dead.retry_all": retry_all,
    **{f"dead.{verb}": functools.partial(settle, verb) for verb in ("retry", "drop")},
}
