"""Forwards the stored events of a link from their streams, so that they outlive every gateway and every cut.

The link's position in each stream is a record in the key-value store. It passes an event when the remote gateway has
delivered it. Of the gateways whose link is up, the first one reads a pattern's events, which keeps the stream's order.
A durable group would keep only the order of each key.

After a failure, the next reader repeats the events behind the stored position. They keep their ids, so the remote
cluster drops the duplicates.
"""

import asyncio
import collections
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataRecord, MetadataStore
from fdn.errors import DeadlineExceeded, Error, NotFound, Overloaded, Unreachable
from fdn.events.interests import LINK_GROUP_PREFIX
from fdn.runtime.data.send_options import event_id_of
from fdn.scopes.background import cancel_all, done_within, start_task
from fdn.services.federation.event_forwarder import EventForwarder
from fdn.services.federation.gateway_client import FederationClient, SentEvent
from fdn.services.streams.consumers.event import unpack_events
from fdn.services.streams.consumers.part import ConsumersPart
from fdn.services.streams.consumers.replay import stream_uid
from fdn.services.streams.consumers.requests import POLL_S, FindStreams, ReadEvents
from fdn.services.streams.part import StreamsPart
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.services.log.records import StoredEvent
    from fdn.system_requests.typed import Port

__all__ = ("StreamForwarder",)

_log = logging.getLogger(__name__)
_CHECK_S: Final = 0.5  # between checks of the streams and the gateways, and between writes of the positions
_POLL_S: Final = 0.05  # between reads that cannot be long polls
_CONFIRMATION_S: Final = 1.0  # a publisher may learn of an upgrade's confirmation this much earlier than a gateway
_TIMEOUT_S: Final = 2.0
_BEYOND_THE_END: Final = 2**62
_INHERITED: Final = (MetaKey.TRACE, MetaKey.TRACESTATE, MetaKey.HEADERS)


class StreamPosition(msgspec.Struct, frozen=True):
    """The `uid` of a stream, and the sequence number of its first event that may not have crossed."""

    uid: str
    next: int


_NO_POSITION: Final = StreamPosition("", 1)


class PatternPosition(msgspec.Struct):
    """The cluster's time from which a link forwards a pattern, and the positions by the streams' names."""

    since: float
    streams: dict[str, StreamPosition] = {}


class _SentPage(NamedTuple):
    events: list[SentEvent]
    next: int


class StreamForwarder:
    """One gateway's reader of the streams for one link.

    Args:
        live: The link's forwarder of all other events, which has the counters.
        connection: Returns the connection for an event of a subject, or raises `Unreachable`.
    """

    def __init__(
        self,
        link: str,
        patterns: Sequence[str],
        kernel: "Kernel",
        live: EventForwarder,
        connection: Callable[[str], FederationClient],
    ) -> None:
        self._link = link
        self._patterns = patterns
        self._kernel = kernel
        self._live = live
        self._connection = connection
        store = MetadataStore(lambda *request: kernel.host.run(kernel.consensus.request_store(*request)))
        self._record = MetadataRecord(store, f"fdn.federation/{link}", dict[str, PatternPosition])
        self._positions: dict[str, PatternPosition] = {}  # by pattern
        self._unsaved: dict[tuple[str, str], StreamPosition] = {}  # by pattern and stream
        self._save_lock = asyncio.Lock()
        self._readers: dict[tuple[str, tuple[str, ...]], asyncio.Task[None]] = {}  # by stream and patterns
        self._began_at = kernel.loop.time()  # from when a pattern without a position is forwarded
        self._problem = ""
        self._task = start_task(self._run(), kernel.loop, name=f"fdn-federation-{link}-streams")

    async def close(self) -> None:
        """Briefly wait for the events that are stored so far, stop reading, and store the positions."""
        await cancel_all(self._task)
        with contextlib.suppress(Error):
            await done_within(_TIMEOUT_S, self._wait_forwarded())
        await cancel_all(*self._readers.values())
        if self._unsaved:
            with contextlib.suppress(Error):
                await done_within(_TIMEOUT_S, self._save())

    async def _wait_forwarded(self) -> None:
        for (stream, (pattern, *_)), reader in self._readers.items():
            port = (await self._kernel.load(ConsumersPart)).port
            last = (await port.send_request(ReadEvents(stream, pattern, start=_BEYOND_THE_END)))["last"]
            while not reader.done() and self._position(pattern, stream).next <= last:  # noqa: ASYNC110  # rare
                await asyncio.sleep(_POLL_S)

    def _position(self, pattern: str, stream: str) -> StreamPosition:
        return self._unsaved.get((pattern, stream)) or self._positions[pattern].streams.get(stream, _NO_POSITION)

    async def _run(self) -> None:
        while True:
            if not self._kernel.identity.may_write("link_positions"):
                self._began_at = max(self._began_at, self._kernel.loop.time() - _CONFIRMATION_S)
            elif self._kernel.events.gate.sink is not None:
                try:
                    await self._check()
                except Error as error:
                    self._on_problem(error)
            await asyncio.sleep(_CHECK_S)

    async def _check(self) -> None:
        """Store the positions, and run one reader for each stream that has patterns of this gateway."""
        port = (await self._kernel.load(ConsumersPart)).port
        by_stream = collections.defaultdict(list)
        for pattern in self._patterns:
            if self._kernel.events.routing.is_first_gateway(LINK_GROUP_PREFIX + self._link, pattern):
                for stream in await port.send_request(FindStreams(pattern)):
                    by_stream[stream].append(pattern)
        wanted = [(stream, tuple(patterns)) for stream, patterns in by_stream.items()]
        ended = [key for key, reader in self._readers.items() if key not in wanted or reader.done()]
        await cancel_all(*[self._readers.pop(key) for key in ended])
        new = [key for key in wanted if key not in self._readers]
        if not self._positions:
            await self._save(await port.cluster_time() - (self._kernel.loop.time() - self._began_at))
        elif new or self._unsaved:
            await self._save()
        for key in new if self._positions else ():
            self._readers[key] = start_task(self._read(port, *key), self._kernel.loop, name="fdn-federation-stream")

    async def _save(self, since: float = 0.0) -> None:
        """Merge the unsaved positions into the record. If another gateway writes first, the next check repeats it."""
        async with self._save_lock:
            stored, revision = await self._record.read(_TIMEOUT_S)
            positions = {it: self._positions.get(it) or PatternPosition(since) for it in self._patterns}
            positions |= stored or {}
            is_changed = positions.keys() != (stored or {}).keys()
            unsaved = dict(self._unsaved)
            for (pattern, stream), position in unsaved.items():
                known = positions[pattern].streams.get(stream, _NO_POSITION)
                if known.uid != position.uid or known.next < position.next:
                    positions[pattern].streams[stream] = position
                    is_changed = True
            if not is_changed or await self._record.replace(positions, revision, {}, _TIMEOUT_S):
                self._positions = positions
                self._unsaved = {key: it for key, it in self._unsaved.items() if it is not unsaved.get(key)}

    async def _read(self, port: "Port", stream: str, patterns: tuple[str, ...]) -> None:
        try:
            await self._forward_stream(port, stream, patterns)
        except Error as error:
            self._on_problem(error)

    async def _forward_stream(self, port: "Port", stream: str, patterns: tuple[str, ...]) -> None:
        """Forward a stream's events over one connection, until an error."""
        uid = await stream_uid(port, stream, patterns[0])
        await self._save()  # a restore may have replaced the record while the stream was closed
        # A restored stream has a new uid, but keeps its numbers. Only a restore leaves gaps.
        catalog = (await self._kernel.load(StreamsPart)).catalog
        is_restored = bool(catalog.metadata(stream).gaps)
        starts = {}  # by pattern; 0 is the oldest event
        for pattern in patterns:
            known = self._position(pattern, stream)
            starts[pattern] = known.next if known.uid == uid or (known.uid and is_restored) else 0
        undelivered: collections.deque[_SentPage] = collections.deque()
        connection = self._connection(patterns[0])
        while True:
            waits = len(patterns) == 1 and not undelivered
            events: dict[int, StoredEvent] = {}
            ends = []
            for pattern, start in starts.items():
                query = ReadEvents(stream, pattern, start=start or 1, since=self._positions[pattern].since, wait=waits)
                page = await port.send_request(query, port.timeout_s + POLL_S)
                if page["uid"] != uid:
                    raise NotFound(f"stream {stream} was created again")
                found = unpack_events(page["events"])
                if 0 < start < min(page["first"], found[0].sequence if found else page["first"]):
                    if lost := catalog.metadata(stream).count(start - 1, page["first"] - 1):
                        self._live.report_lost(pattern, f"retention of stream {stream} came first", lost)
                    starts[pattern] = page["first"]
                events |= {it.sequence: it for it in found}
                ends.append(max(start, page["next"]))
            if self._connection(patterns[0]) is not connection:
                return
            # Beyond the shortest page, an event could overtake one of another pattern.
            end = min(ends)
            sent = await self._send(connection, uid, [events[it] for it in sorted(events) if it < end])
            if end > min(starts.values()):
                undelivered.append(_SentPage(sent, end))
                starts = {pattern: max(start, end) for pattern, start in starts.items()}
            elif not waits:
                await asyncio.sleep(_POLL_S)
            while undelivered and not any(it.is_undelivered and it.is_undelivered() for it in undelivered[0].events):
                delivered = undelivered.popleft()
                self._live.forwarded += len(delivered.events)
                self._unsaved |= {(it, stream): StreamPosition(uid, delivered.next) for it in patterns}
                self._problem = ""

    async def _send(self, connection: FederationClient, uid: str, events: Sequence["StoredEvent"]) -> list[SentEvent]:
        """Send events, and return those that the remote gateway has taken. Count those that it refuses for good."""
        sent = []
        for stored in events:
            event = Envelope(Kind.EVENT, stored.subject, meta=stored.meta)
            if not self._live.may_cross(event):
                continue
            id = event_id_of(stored.meta) or f"{uid}/{stored.sequence:x}"
            meta = {key: it for key, it in (stored.meta or {}).items() if key in _INHERITED}
            meta |= self._live.routing_meta(event)
            try:
                sent.append((event.to, await connection.forward_event(event.to, stored.body, meta, id, True)))
            except Error as error:
                self._on_refused(event.to, error)
        if sent:
            await connection.confirm_events()
        taken = []
        for subject, it in sent:
            try:
                if it.wait_taken is not None:
                    await it.wait_taken()
                taken.append(it)
            except Error as error:
                self._on_refused(subject, error)
        return taken

    def _on_refused(self, subject: str, error: Error) -> None:
        if isinstance(error, DeadlineExceeded | Overloaded | Unreachable):
            raise error
        self._live.report_lost(subject, error)

    def _on_problem(self, error: Error) -> None:
        if not self._problem:
            _log.warning("link %s: stored events wait in their stream: %s", self._link, error)
        self._problem = error.message
