"""Looks for a durable group in the other streams of its pattern. Each stream stores its own share of a group."""

import logging
from typing import Final

from fdn.errors import Error, is_outage
from fdn.services.streams.consumers.requests import FindFormerStreams, FindGroup, FoundGroup, JoinGroup
from fdn.services.streams.part import StreamsPart

__all__ = ("start_elsewhere", "unfinished_streams")

_log = logging.getLogger(__name__)
_TIMEOUT_S: Final = 2.0  # a stream without a leader must not keep a group from its other streams


async def start_elsewhere(streams: StreamsPart, join: JoinGroup) -> float | None:
    """Return the time from which a group reads another stream of its pattern, or None if that is unknown."""
    for stream in (*streams.overlapping(join.pattern), *streams.formerly_storing(join.pattern)):
        if stream == join.stream or not streams.catalog.metadata(stream).uid:
            continue
        try:
            if (found := await _find(streams, FindGroup(stream, join.pattern, join.group))) is not None:
                return found["since"]
        except Error as error:
            text = "group %s begins in stream %s as a new group, because stream %s does not answer: %s"
            _log.warning(text, join.group, join.stream, stream, error)
            break
    return None


async def unfinished_streams(streams: StreamsPart, query: FindFormerStreams) -> tuple[list[str], str]:
    """Return the former streams of a pattern in which a group has unfinished events, and any that did not answer."""
    names: list[str] = []
    wait_s = query.wait_s if 0 < query.wait_s < _TIMEOUT_S else _TIMEOUT_S
    for stream in streams.formerly_storing(query.pattern):
        try:
            found = await _find(streams, FindGroup(stream, query.pattern, query.group), wait_s)
        except Error:
            return names, stream
        if found is not None and not found["is_finished"]:
            names.append(stream)
    return names, ""


async def _find(streams: StreamsPart, query: FindGroup, timeout_s: float = _TIMEOUT_S) -> FoundGroup | None:
    """Return a stream's share of a group. Only an outage raises: a refusal, as for a deleted stream, finds none."""
    try:
        found: FoundGroup | None = await streams.request_leader(
            query.stream, "consumers.group.find", query, timeout_s=timeout_s
        )
    except Error as error:
        if is_outage(error):
            raise
        return None
    return found
