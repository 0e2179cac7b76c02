"""The timeline of a business key or a trace, for `fdn events story`: its stored events, calls and errors.

The search has two steps. The key selects stored events, and spans from all nodes. Their trace ids then select the
causes and the effects of those.

Stored events reach back to `--since`. Other messages last as long as each node's span ring, or their kept trace.
"""

import collections
import re
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Error
from fdn.services.streams.consumers.event import DurableEvent, decode_event, traced_meta
from fdn.services.streams.consumers.moments import Moment, resolve_moment
from fdn.services.streams.consumers.replay import ReplayCursor
from fdn.services.streams.consumers.requests import (
    FindStreams,
    ListDeadLetters,
)
from fdn.system_requests.typed import A, Port, Request

__all__ = ("story",)

_TRACES_MAX: Final = 1000
_Row = dict[str, Any]
_BLANK: Final = dict.fromkeys(
    ("at", "kind", "target", "node", "client", "caller", "duration_ms", "error", "trace_id", "span_id", "parent_id")
) | dict.fromkeys(("stream", "sequence", "payload", "note"))


async def story(port: Port, key: str, since: Moment, limit: int) -> dict[str, Any]:
    """Return `entries`, the newest `limit` in order, with `truncated` and the `missing` members and streams."""
    if not key.strip():
        raise BadRequest("the key is empty", hint="pass a trace id, or a value such as an order number")
    if found := re.fullmatch(r"00-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}", key):
        key = found[1]
    search = _Search(port, await resolve_moment("since", since, port), limit)
    events = await search.events([key])
    spans = await search.spans(key, [event.trace_id for event in events])
    if traces := {*(span["trace_id"] for span in spans), *(event.trace_id for event in events)} - {key, ""}:
        events = await search.events([key, *traces])
    rows = [*map(_row_of, events), *spans, *await search.dead_letters(events)]
    rows = _ordered([_BLANK | row for row in rows if row["at"] >= search.since])
    is_truncated = search.is_truncated or len(rows) > limit
    return {"key": key, "entries": rows[-limit:], "truncated": is_truncated, "missing": search.missing}


class _Search:
    """The queries of one story. A source that fails is recorded in `missing`, and is not queried again."""

    def __init__(self, port: Port, since: float, limit: int) -> None:
        self._port, self.since, self._limit = port, since, limit
        self.missing: dict[str, Any] = {}
        self.is_truncated = False

    async def events(self, words: list[str]) -> list[DurableEvent[Any]]:
        """Return the newest stored events of all streams that mention one of `words`, oldest first."""
        events = []
        for stream in await self._query("the streams", FindStreams(">")) or ():
            cursor, name = ReplayCursor(self._port, stream, ">", 0, self.since, words), f"stream {stream}"
            newest = collections.deque(cursor.events, self._limit + 1)
            try:
                while name not in self.missing and await cursor.fill(outage_s=0.0):
                    newest.append(cursor.events.popleft())
                events += [
                    decode_event(stream, msgspec.structs.replace(each, meta=traced_meta(each))) for each in newest
                ]
            except Error as error:
                self.missing[name] = {"reason": "failed", "detail": str(error)}
        return sorted(events, key=lambda event: event.at)[-self._limit - 1 :]

    async def spans(self, key: str, traces: list[str]) -> list[_Row]:
        """Return the spans from all members that mention `key` or belong to one of `traces`."""
        timeout_s, traces = min(self._port.timeout_s, 3600.0), list(dict.fromkeys(traces))
        query = {"key": key, "trace_ids": traces[-_TRACES_MAX:], "timeout_s": timeout_s * 0.4}
        reply = await self._port.send_untyped("fdn.trace.story", query, "read", 2 * timeout_s)
        self.missing |= reply["missing"]
        self.is_truncated |= reply["truncated"] or len(traces) > _TRACES_MAX
        return list(reply["spans"])

    async def dead_letters(self, events: list[DurableEvent[Any]]) -> list[_Row]:
        rows = []
        for event in events:
            place = {"stream": event.stream, "sequence": event.sequence}
            listed = await self._query(f"stream {event.stream}", ListDeadLetters(event.stream, sequence=event.sequence))
            for letter in listed["letters"] if listed else ():
                details = {
                    "at": letter["at"],
                    "node": letter["consumer"],
                    "error": f"{letter['id']}: {letter['error']}",
                }
                rows.append({**place, **details, "kind": "dead", "target": event.subject, "trace_id": event.trace_id})
        return rows

    async def _query(self, source: str, request: Request[A]) -> A | None:
        try:
            return None if source in self.missing else await self._port.send_request(request)
        except Error as error:
            self.missing[source] = {"reason": "failed", "detail": str(error)}
            return None


def _row_of(event: DurableEvent[Any]) -> _Row:
    fields = {name: getattr(event, name) for name in ("at", "trace_id", "parent_id", "stream", "sequence", "payload")}
    return {**fields, "kind": "stored", "target": event.subject, "node": event.node_name}


def _ordered(rows: list[_Row]) -> list[_Row]:
    """Sort by time, but never put an effect before its cause, because the nodes' clocks differ."""
    rows = sorted(rows, key=lambda row: row["at"])
    spans = {row["span_id"]: row for row in rows if row["span_id"]}
    stored = {(row["parent_id"], row["target"]): row for row in reversed(rows) if row["kind"] in ("stored", "publish")}

    def place(row: Any) -> tuple[float, int]:
        """Return a row's sort key: the latest time among the row and its ancestors, and then its depth."""
        at, depth = row["at"], len(rows) if row["kind"] == "dead" else 0
        while row is not None and depth < len(rows):
            at, depth = max(at, row["at"]), depth + 1
            source = stored.get((row["parent_id"], row["target"])) if row["kind"] == "event" else None
            row = source or spans.get(row["parent_id"])
        return at, depth

    return sorted(rows, key=place)
