"""The dashboard's data feeds for durable streams and their dead letters, and its actions on dead letters."""

import asyncio
import functools
from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import BadRequest
from fdn.services.dashboard.details.queries import Parameters, SystemRequester, given, history, matching, request_typed
from fdn.services.streams.consumers.requests import (
    DropDeadLetters,
    GroupQuery,
    ListDeadLetters,
    ListGroups,
    RetryDeadLetters,
    ShowDeadLetter,
)
from fdn.services.streams.requests import (
    DescribeStream,
    ListStreams,
    ReadCatalog,
)
from fdn.system_requests.typed import plain

__all__ = ("ACTIONS", "FEEDS")

_ROWS_MAX: Final = 50
_BACKLOG: Final = {
    "fdn_consumer_lag_events": "lag",
    "fdn_consumer_lag_seconds": "lag_s",
    "fdn_consumer_dead_letters": "dead",
}


async def streams(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """One page of the streams whose names follow `after`. A node without streams does not load their code."""
    query = ListStreams(parameters.get("after", ""), _ROWS_MAX)
    rows = plain(await request_typed(ask, query)) if await ask("fdn.stream.subjects", {}) else []
    requests = (request_typed(ask, ListGroups(row["name"])) for row in rows)
    for row, groups in zip(rows, await asyncio.gather(*requests, return_exceptions=True), strict=True):
        if isinstance(groups, BaseException):
            row["problem"] = row["problem"] or str(groups)
        else:
            row |= {"dead": sum(it["dead"] for it in groups), "lag": max((it["lag"] for it in groups), default=None)}
    return {"streams": {row["name"]: row for row in rows}, "next": rows[-1]["name"] if len(rows) == _ROWS_MAX else None}


async def stream(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The stream `name` with its consumer groups, and its newest dead letters after the first `offset`."""
    name, offset = parameters["name"], int(parameters.get("offset", 0))
    info, groups, dead = await asyncio.gather(
        request_typed(ask, DescribeStream(name)),
        request_typed(ask, ListGroups(name)),
        request_typed(ask, ListDeadLetters(name, limit=_ROWS_MAX, newest=True, offset=offset)),
    )
    letters = {row["id"]: row for row in dead["letters"]}
    return {
        "info": plain(info),
        "groups": {row["group"]: row for row in groups},
        "letters": letters,
        "total": dead["total"],
    }


async def stream_search(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The streams whose names contain `text`. It reads the catalog, which needs no reply from any leader."""
    names: list[str] = []
    after = ""
    has_streams = await ask("fdn.stream.subjects", {})
    while has_streams and (rows := (await request_typed(ask, ReadCatalog(after)))[1]):
        names += [row.name for row in rows if row.uid]
        after = rows[-1].name
    return matching(names, parameters)


async def group_history(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The backlog of each group of the stream `name` over the period."""
    name = parameters["name"]
    holders = (await request_typed(ask, DescribeStream(name))).holders
    return await history(ask, parameters, _BACKLOG, "group", where={"stream": name}, members=holders)


async def retry_all(ask: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Retry every dead letter of one group."""
    if not fields["group"]:
        raise BadRequest("retrying all dead letters needs a group")
    await request_typed(ask, RetryDeadLetters(fields["stream"], fields["group"]))


async def letter(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The error and the traceback of one dead letter, without its payload."""
    return given(await request_typed(ask, ShowDeadLetter(*_one_letter(parameters))), "error", "traceback")


async def settle(kind: type[GroupQuery[int]], ask: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Retry or drop one dead letter."""
    await request_typed(ask, kind(*_one_letter(fields)))


def _one_letter(fields: Mapping[str, Any]) -> tuple[str, str, int]:
    if (sequence := int(fields["sequence"])) < 1 or not fields["group"]:  # the request would select all letters
        raise BadRequest("a dead letter needs its group and its sequence number")
    return fields["stream"], fields["group"], sequence


FEEDS: Final = {
    "streams": streams,
    "stream": stream,
    "stream_search": stream_search,
    "group_history": group_history,
    "letter": letter,
}
ACTIONS: Final = {
    "dead.retry_all": retry_all,
    "dead.retry": functools.partial(settle, RetryDeadLetters),
    "dead.drop": functools.partial(settle, DropDeadLetters),
}
