"""The dashboard's data feeds for durable streams and their dead letters, and its actions on dead letters."""

import asyncio
import contextlib
import functools
import itertools
from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import BadRequest, Conflict, NotFound
from fdn.services.dashboard.details.queries import (
    Parameters,
    SystemRequester,
    given,
    history,
    matching,
    refuse_changed,
    request_typed,
)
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
_SELECTED_MAX: Final = 1000
_SETTLED_AT_ONCE: Final = 50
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


async def letter_selection(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The sequence number and time of the oldest dead letters of one group, for the dialog of a bulk action."""
    dead = await request_typed(
        send_request, ListDeadLetters(parameters["stream"], parameters["group"], limit=_SELECTED_MAX)
    )
    selected = [(row["sequence"], row["at"]) for row in dead["letters"]]
    rest = f"These are the oldest of {dead['total']:,}. Repeat the action, or use `fdn stream dead`."
    return {"selected": selected, "count": len(selected), "note": rest if dead["total"] > len(selected) else ""}


async def settle_all(kind: type[GroupQuery[int]], send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Retry or drop the `selected` dead letters of one group, except those that have failed again since."""

    async def settle_one(request: GroupQuery[int]) -> int:
        with contextlib.suppress(NotFound):
            return await request_typed(send_request, request)
        return 0

    selected = {(sequence, at): _one_letter({**fields, "sequence": sequence}) for sequence, at in fields["selected"]}
    present = (await letter_selection(send_request, fields))["selected"]
    requests = [kind(*selected[it]) for it in present if it in selected]
    count = 0
    for batch in itertools.batched(requests, _SETTLED_AT_ONCE, strict=False):
        count += sum(await asyncio.gather(*map(settle_one, batch)))
    if count < len(selected):
        raise Conflict(
            f"the action has changed {count:,} of the {len(selected):,} selected dead letters",
            hint="the other letters have been retried or dropped meanwhile",
        )


async def letter(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The error and the traceback of one dead letter, without its payload."""
    return given(await request_typed(ask, ShowDeadLetter(*_one_letter(parameters))), "error", "traceback")


async def settle(kind: type[GroupQuery[int]], ask: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Retry or drop one dead letter."""
    shown = await request_typed(ask, ShowDeadLetter(*_one_letter(fields)))
    refuse_changed("the dead letter", shown["at"], fields)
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
    "letter_selection": letter_selection,
}
ACTIONS: Final = {
    "dead.retry_all": functools.partial(settle_all, RetryDeadLetters),
    "dead.drop_all": functools.partial(settle_all, DropDeadLetters),
    "dead.retry": functools.partial(settle, RetryDeadLetters),
    "dead.drop": functools.partial(settle, DropDeadLetters),
}
