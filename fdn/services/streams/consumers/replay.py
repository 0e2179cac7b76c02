"""Replay: reads stored events page by page. The events of several streams are merged by time.

`replay` works in rounds. A round fixes the end of each stream at its first fetch, and yields the events up to those
ends. It stops early at the first event after `until`. Without `follow` there is one round. With `follow`, the rounds go
on, and the last is the first one that starts after `until`. Between rounds, a following replay looks for new streams.
"""

import collections
import functools
import heapq
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from fdn.client.decoded import Decoded
from fdn.errors import BadRequest, DeadlineExceeded, Error, NotFound
from fdn.messages.subject_matching import valid_pattern
from fdn.scopes.context import loop_time
from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.event import DurableEvent, decode_event, payload_decoder, unpack_events
from fdn.services.streams.consumers.moments import Moment, resolve_moment
from fdn.services.streams.consumers.requests import (
    POLL_S,
    FindFormerStreams,
    FindStreams,
    ReadEvents,
    ReadPage,
)
from fdn.system_requests.retry import with_retries
from fdn.system_requests.typed import Port
from fdn.system_requests.watch_iterator import WatchIterator

if TYPE_CHECKING:
    from typing_extensions import TypeForm

__all__ = ("ReplayCursor", "find_former_streams", "find_streams", "replay", "stream_exists", "stream_uid")

_log = logging.getLogger(__name__)
_FOLLOW_INTERVAL_S: Final = 0.1  # between polls of several streams; a single stream uses a long poll instead
_OUTAGE_S: Final = 30.0  # how long a failed read is retried; longer than a change of leader


class ReplayCursor:
    """A reader's position in one stream.

    Attributes:
        events: The events that are fetched and not yet read.
        end: The last sequence number to read. None takes the stream's end at the next fetch.
        has_failed: Whether the replay goes on without this cursor.
    """

    def __init__(
        self, port: Port, stream: str, pattern: str, start: int, since: float, about: Sequence[str] = ()
    ) -> None:
        self.stream = stream
        self.events: collections.deque[StoredEvent] = collections.deque()
        self.end: int | None = None
        self.has_failed = False
        self._port = port
        self._next = start  # 0 is the oldest retained event
        # `about` selects the events that mention one of these keys or trace ids.
        self._query = ReadEvents(stream, pattern, since=since, about=list(about))
        # the stream's uid as of the first page; None before it
        self._uid: str | None = None

    async def fill(self, *, wait: bool = False, outage_s: float = _OUTAGE_S) -> bool:
        """Fetch until there are events or the end is reached. Returns whether there are events.

        Raises:
            NotFound: Retention has removed the next event, or the stream was deleted.
        """
        while not self.events and (self.end is None or self._next <= self.end):
            page = await self._fetch(wait, outage_s)
            events = unpack_events(page["events"])
            if self._uid not in (None, page["uid"]):
                raise NotFound(f"stream {self.stream} was deleted during the replay")
            # A `_next` of 0 accepts any start. Otherwise, events are lost if both the stream and the page begin after
            # it.
            if 0 < self._next < min(page["first"], events[0].sequence if events else page["first"]):
                raise NotFound(
                    f"retention has removed the events {self._next} to {page['first'] - 1} of stream {self.stream}",
                    hint=f"replay from sequence {page['first']}",
                    first=page["first"],
                )
            if self._uid is None and self._next > page["last"] + 1:
                text = "the replay begins at sequence %d, but stream %s ends at %d"
                _log.warning(text, self._next, self.stream, page["last"])
            self.end = end = page["last"] if self.end is None else self.end
            # A page may reach beyond `end`. Its surplus events are dropped, and a later round fetches them again.
            self._uid, self._next = page["uid"], max(self._next, min(page["next"], end + 1))
            self.events.extend(events if page["next"] <= end + 1 else (it for it in events if it.sequence <= end))
        return bool(self.events)

    async def _fetch(self, wait: bool, outage_s: float) -> ReadPage:
        def warn(error: Error) -> None:
            _log.warning("the replay of stream %s waits: %s", self.stream, error)

        query = replace(self._query, start=self._next or 1, wait=wait)
        read = functools.partial(self._port.send_request, query, self._port.timeout_s + POLL_S * wait)
        limit_s = 0.0 if self._uid is None else outage_s  # the first page is not retried
        return await with_retries(read, 1.0, limit_s=limit_s, on_retry=warn, is_read=True, clock=self._port)


class _LateCursor(ReplayCursor):
    """The cursor of a stream that was created during a following replay. Its deletion does not end that replay."""

    async def fill(self, *, wait: bool = False, outage_s: float = _OUTAGE_S) -> bool:
        try:
            return await super().fill(wait=wait, outage_s=outage_s)
        except Error as error:
            if self._uid is not None:  # otherwise the stream has no leader yet
                if not isinstance(error, NotFound) or "first" in error.facts:
                    raise  # a new cursor would repeat the stream's events, or skip the removed ones
                _log.warning("the replay leaves stream %s: %s", self.stream, error)
            self.has_failed = True
            return False


async def find_former_streams(port: Port, pattern: str, group: str = "", timeout_s: float | None = None) -> list[str]:
    """Return the reply to `FindFormerStreams`."""
    wait_s = (timeout_s or port.timeout_s) / 2  # a former stream without a leader must not use up the timeout
    return await port.send_request(FindFormerStreams(pattern, group, wait_s), timeout_s)


async def find_streams(
    port: Port, pattern: str, timeout_s: float | None = None, former: Sequence[str] = ()
) -> list[str]:
    """Return the names of the streams that can hold subjects of `pattern`, after the names in `former`.

    Raises:
        NotFound: There is no such stream.
    """
    names = list(dict.fromkeys([*former, *await port.send_request(FindStreams(pattern), timeout_s)]))
    if not names:
        hint = f"declare a stream, for example with `fdn stream create NAME --subjects '{pattern}'`"
        if "." not in pattern and pattern not in "*>":
            hint = f"pass a pattern such as '{pattern}.>' instead of a stream's name, or {hint}"
        raise NotFound(f"no stream stores {pattern!r}", hint=hint)
    return names


async def stream_uid(port: Port, stream: str, pattern: str, timeout_s: float | None = None) -> str:
    """Return a stream's uid, which distinguishes it from a later stream with the same name."""
    beyond_the_end = ReadEvents(stream, pattern, start=2**62)
    try:
        return (await port.send_request(beyond_the_end, timeout_s))["uid"]
    except DeadlineExceeded as error:  # a client times out before its node can name the reason
        error.hint += f"; a stream needs running nodes with a data_dir: see `fdn stream info {stream}`"
        raise


async def stream_exists(port: Port, stream: str, pattern: str, uid: str, backoff_s: float) -> bool:
    """Return whether the stream with this uid still exists. Wait through an outage."""
    try:
        return await with_retries(lambda: stream_uid(port, stream, pattern), backoff_s) == uid
    except NotFound:
        return False


async def _later_streams(port: Port, pattern: str, cursors: list[ReplayCursor]) -> list[str]:
    """Return the names of the matching streams that have no cursor. A failed search finds none."""
    known = {cursor.stream for cursor in cursors}
    try:
        return [name for name in await find_streams(port, pattern) if name not in known]
    except Error:
        return []


def replay(
    port: Port,
    pattern: str = ">",
    *,
    since: Moment | None = None,
    until: Moment | None = None,
    from_sequence: int | None = None,
    stream: str = "",
    speed: float | None = None,
    follow: bool = False,
    payload: "TypeForm[Decoded] | None" = None,
) -> AsyncIterator[DurableEvent[Decoded]]:
    """Iterate over stored events, up to the end that each stream has when the iteration starts.

    The replay survives a cancelled read, such as a timeout of `asyncio.wait_for`.

    Args:
        pattern: A subject or pattern. The events of several streams are merged by time.
        since: The start: a time ago such as `"2h"`, a `datetime` or ISO date, seconds since 1970, or a journal
            entry as `"journal:ID"`. None is the oldest stored event.
        until: The end, in the forms of `since`.
        from_sequence: The first sequence number. It needs a pattern within one stream, or `stream`.
        stream: Read only this stream.
        speed: 1 keeps the original pauses between events, and 10 is ten times as fast. None is full speed.
        follow: Go on with new events. Without `stream` and `from_sequence`, that includes streams created later.
        payload: The payload type. None yields plain values.

    Raises:
        NotFound: No stream stores `pattern`, or retention has removed the next event.
        BadRequest: An argument is invalid, or a payload does not fit.
    """
    # The position is outside the generator, because a cancelled read ends a generator.
    cursors: list[ReplayCursor] | None = None
    since_at, until_at = 0.0, math.inf
    skew_s = finds_at = 0.0
    origin: tuple[float, float] | None = None
    is_last: bool | None = None  # None between two rounds
    outage_s = math.inf if follow else _OUTAGE_S

    async def open_cursors() -> list[ReplayCursor]:
        nonlocal since_at, until_at, skew_s, finds_at
        if since is not None and not since_at:
            since_at = await resolve_moment("since", since, port)
        if until is not None and until_at == math.inf:
            until_at = await resolve_moment("until", until, port)
        former = [] if stream or from_sequence else await find_former_streams(port, pattern)
        names = [stream] if stream else await find_streams(port, pattern, former=former)
        if from_sequence and len(names) > 1:
            raise BadRequest(f"from_sequence is ambiguous: {pattern!r} spans {len(names)} streams", hint="pass stream=")
        found = [ReplayCursor(port, name, pattern, from_sequence or 0, since_at) for name in names]
        # Events carry the cluster's time, so `until` is compared with this clock plus the difference.
        skew_s = await port.cluster_time() - port.wall() if follow and until is not None else 0.0
        finds_at = math.inf if stream or from_sequence else port.steady() + POLL_S
        return found

    async def end_round(cursors: list[ReplayCursor]) -> None:
        nonlocal finds_at, is_last
        cursors[:] = [cursor for cursor in cursors if not cursor.has_failed]
        if port.steady() >= finds_at:
            finds_at = port.steady() + POLL_S
            later = await _later_streams(port, pattern, cursors)
            cursors += [_LateCursor(port, name, pattern, 0, since_at) for name in later]
        for cursor in cursors:
            cursor.end = None
        is_last = None

    async def events() -> AsyncGenerator[DurableEvent[Decoded]]:
        nonlocal cursors, origin, is_last
        valid_pattern(pattern)
        if from_sequence is not None and (type(from_sequence) is not int or from_sequence < 1):
            raise BadRequest(f"from_sequence={from_sequence!r}", hint="expected a whole number, 1 or more")
        if speed is not None and (type(speed) not in (int, float) or not speed > 0):
            raise BadRequest(
                f"speed={speed!r}", hint="expected a number above 0; 1 is real time, and None is full speed"
            )
        decoder = payload_decoder(payload)
        if cursors is None:
            cursors = await open_cursors()
        elif is_last is False:  # a timeout that is shorter than the long poll would let no round end
            await end_round(cursors)
        while True:
            if is_last is None:
                is_last = not follow or port.wall() + skew_s > until_at
            # A heap of each cursor's next event: its time, and the cursor's index.
            heads = [
                (cursor.events[0].time, place)
                for place, cursor in enumerate(cursors)
                if await cursor.fill(wait=not is_last and len(cursors) == 1, outage_s=outage_s)
            ]
            heapq.heapify(heads)
            while heads and heads[0][0] <= until_at:
                at, place = heapq.heappop(heads)
                cursor = cursors[place]
                if speed:
                    # The first event's stored time, and the loop time at which it was replayed.
                    origin = origin or (at, loop_time())
                    await port.sleep(max(0.0, origin[1] + (at - origin[0]) / speed - loop_time()))
                stored = cursor.events.popleft()
                try:
                    event = decode_event(cursor.stream, stored, decoder)
                except BadRequest as error:
                    hint = "narrow the pattern, or omit payload="
                    raise BadRequest(
                        f"event {stored.sequence} of stream {cursor.stream}: {error.message}", hint=hint
                    ) from None
                vars(event)["_is_replayed"] = True
                yield event
                if cursor.events or await cursor.fill(outage_s=outage_s):
                    heapq.heappush(heads, (cursor.events[0].time, place))
            if is_last:
                return
            await end_round(cursors)
            if heads or len(cursors) != 1:
                await port.sleep(_FOLLOW_INTERVAL_S)

    return WatchIterator(events, port.is_closed)
