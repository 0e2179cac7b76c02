"""Durable streams as a part of a node. It loads on every member of a cluster that has a stream."""

import asyncio
import contextlib
import contextvars
import itertools
import logging
import secrets
import zlib
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol, runtime_checkable

import msgspec

from fdn._dataclass import dataclass
from fdn.context import get_scope, inherited_meta
from fdn.coordination.desired import DesiredRows
from fdn.errors import BadRequest, ConfigError, Corrupt, DeadlineExceeded, Error, NotFound, Unreachable
from fdn.messages.payloads import decode
from fdn.messages.reporting import FailureLog
from fdn.parts import PARTS, PartOf
from fdn.port import A, Request
from fdn.problems import Problem
from fdn.runtime.data_plane import Origin, Ticket
from fdn.runtime.hand_over import PendingMove, StopSafety, is_retiring
from fdn.runtime.part import Part
from fdn.runtime.responding import answers, dispatch
from fdn.runtime.view import NodeState, View
from fdn.services.streams.admin import StreamDeclarations, no_such_stream
from fdn.services.streams.catalog import PREFIX, StreamCatalog
from fdn.services.streams.catch_up import CatalogCatchUp
from fdn.services.streams.disk import StoreFault, StreamDisk
from fdn.services.streams.hand_over import pending_moves, safety_of_stop
from fdn.services.streams.holder import CopyHolder
from fdn.services.streams.leader_requests import LeaderRequests
from fdn.services.streams.led import LedStream
from fdn.services.streams.messages import (
    PROTOCOL,
    LeaderAnswer,
    LeaderRequest,
    MessagePiece,
    ReadRange,
    Replicate,
    SealLog,
    StreamMessage,
)
from fdn.services.streams.outbox import StreamOutbox, stored_body
from fdn.services.streams.pieces import PieceJoiner, pieces_of
from fdn.services.streams.placement import CopyHealth, renamed
from fdn.services.streams.problems import outage, shortfall, store_fault, store_problems, stream_problems
from fdn.services.streams.progress import DOUBT, ProgressWatch
from fdn.services.streams.records import EventPage, NewEvent, StreamRow, node_of
from fdn.services.streams.requests import (
    AwaitCatalog,
    ReadCatalog,
)
from fdn.services.streams.responder import LeaderResponder
from fdn.services.streams.settings import StreamingSettings
from fdn.services.streams.store import FILE, StreamStore
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

if TYPE_CHECKING:
    from fdn.kernel import Kernel

__all__ = ("StreamReader", "StreamsPart", "StreamsStats")

_log = logging.getLogger(__name__)
_CORE: Final = int(Kind.CORE)
_RETRY_S: Final = 0.5
_POLL_S: Final = 0.02
_PULL_S: Final = 2.0
_encode = msgspec.msgpack.Encoder().encode
_messages: "msgspec.msgpack.Decoder[StreamMessage]" = msgspec.msgpack.Decoder(StreamMessage)


class _StoreRecord(msgspec.Struct, array_like=True, frozen=True):
    serial: int  # of the member's catalog
    store: str  # the id of its store; empty without a data directory
    is_full: bool
    stores: bool  # its setting `streaming.stores`
    planned: int  # a digest of the streams that its settings are about to create, or 0
    fault: int = 0  # a `StoreFault`


@dataclass(frozen=True, slots=True)
class StreamsStats:
    """The durable streams of one node."""

    streams: int  # streams in the cluster
    copies: int  # streams that this node stores
    led: int  # streams that this node leads
    waiting: int  # events published here that no stream has acknowledged yet
    messages: int  # protocol messages sent since the start
    syncs: int  # write transactions since the start
    disk_bytes: int  # size of the store


@runtime_checkable
class StreamReader(Protocol):
    """A part that keeps state beside the streams that this node leads. It imports this module, not the reverse."""

    def on_leading(self, led: LedStream) -> object:
        """Restore the state of a stream."""

    async def answer_stream(self, led: LedStream, sender: str, request: str, body: msgspec.Raw) -> Any:
        """Answer a member's request `PART.VERB`."""


class StreamsPart(Part):
    """Connects the catalog, the publishers' outboxes and this node's copies, on the user's loop.

    Attributes:
        on_change: Callbacks that get the name of a stream whose row has changed.
        is_behind: Whether a member knows a newer declaration.
        health: The state of the members' stores.
        faults: The `StoreFault` of each member that has one, by node id.
        watch: Knows the members that answer no stream message.
    """

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self.settings: StreamingSettings = kernel.settings.section(declared.name)
        rows = DesiredRows(self._ask_store, timeout_s=kernel.settings.calls.timeout_s)
        self.catalog = StreamCatalog(rows, self._on_row, self._on_serial)
        self.stream_of, self.subjects = self.catalog.stream_of, self.catalog.subjects
        self.overlapping = self.catalog.overlapping
        self.on_change: list[Callable[[str], None]] = []
        self.is_behind = False
        self._loop, self._node, self._gate = kernel.loop, kernel.identity.node, kernel.events.gate
        self.settled = self._gate.settled
        self._object_to = kernel.events.object_to
        self._declarations = StreamDeclarations(self)
        self.watch = ProgressWatch(
            self._loop, self._node, self.settings.silent_after_s, self.catalog.row, self._send, self._review
        )
        self._requests = LeaderRequests(self._loop, self.leader_of, self._send, self.watch.doubt)
        self._responder = LeaderResponder(
            self._node, self.settings.requests_max, self._send, self._spawn, self._object_to, self._answer_stream
        )
        self._outboxes: dict[str, StreamOutbox] = {}
        self._boot, self._numbers = secrets.randbits(53), itertools.count(1)
        self._event_bytes_max = min(self.settings.event_bytes_max, kernel.settings.data.body_bytes_max)
        self._disk: StreamDisk | None = None
        self._holder: CopyHolder | None = None
        self._open_failure = ""
        self.health = CopyHealth()
        self.faults: dict[str, int] = {}
        self._unfit_since: dict[str, float] = {}
        self._repair_timer: asyncio.TimerHandle | None = None
        self._catch_up = CatalogCatchUp(self.catalog, kernel.rng, self._ask_for_rows, self.route)
        self._planned = 0
        self._serial_changed = asyncio.Event()
        self._has_streams = asyncio.Event()
        self._pulling: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._dropped = FailureLog(self._loop, "%d stream message(s) were dropped, the last with %s: %s")
        self._pieces = PieceJoiner()
        self._messages_sent = 0
        self._is_closed = False

    async def start(self) -> None:
        kernel = self.kernel
        for name, declared in kernel.settings.streams.items():
            if others := [other for pattern in declared.subjects for other in self.overlapping(pattern)]:
                raise ConfigError(
                    f"the subjects of [streams.{name}] and [streams.{others[0]}] overlap",
                    hint="choose subjects that no other stream stores",
                )
            self.route(name)
        if kernel.identity.folder is not None:
            store = StreamStore(kernel.identity.folder / FILE, self._node)
            self._disk = StreamDisk(store, self.settings, self._loop, self._gossip, kernel.host.loop is self._loop)
            try:
                await self._open(self._disk)
            except (Corrupt, Unreachable) as error:
                self._open_failure = error.message
                _log.error("this node stores no streams until its next start: %s", error)
        kernel.data.protocols[PROTOCOL] = self._on_envelope
        self._gate.sink = self
        self.announce_planned()
        self._gate.changed()
        self._spawn(self._run())

    async def hand_over(self) -> Sequence[PendingMove]:
        return await pending_moves(self)

    def is_safe_to_stop(self) -> StopSafety:
        return safety_of_stop(self)

    def problems(self) -> Iterator[Problem]:
        if self._disk is not None:
            yield from store_problems(self.kernel.identity.name, self._disk, self._holder, self._open_failure)
        yield from stream_problems(self)

    async def leave(self) -> None:
        if waiting := [future for outbox in self._outboxes.values() for future in outbox.waiting()]:
            await asyncio.wait(waiting, timeout=self.kernel.settings.stop_timeout_s / 2)

    def unfinished(self) -> int:
        return sum(len(outbox.waiting()) for outbox in self._outboxes.values())

    async def close(self) -> None:
        self._is_closed = True
        for outbox in self._outboxes.values():
            outbox.close(_stopped())
        self._requests.fail(_stopped())
        self.watch.close()
        if self._repair_timer is not None:
            self._repair_timer.cancel()
        if self._holder is not None:
            self._holder.close()
            self._holder = None
        for task in self._tasks:
            task.cancel()
        if self._disk is not None:
            await self._disk.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def stats(self) -> StreamsStats:
        holder = self._holder
        copies, led = (len(holder.copies), len(holder.led)) if holder else (0, 0)
        disk = (holder.disk.syncs, holder.disk.used_bytes) if holder else (0, 0)
        return StreamsStats(len(self.catalog), copies, led, self.unfinished(), self._messages_sent, *disk)

    async def respond(self, request: Request[A], timeout_s: float | None) -> A:
        return await dispatch(request, self, self._declarations)

    @answers(AwaitCatalog)
    async def _await_catalog(self, request: AwaitCatalog) -> str:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_PULL_S):
                while self.catalog.serial < request.serial:
                    await self._serial_changed.wait()
        return self._holder.me if self._holder and self._holder.me in self.health.fit else ""

    @answers(ReadCatalog)
    async def _read_catalog(self, request: ReadCatalog) -> tuple[int, list[StreamRow], dict[str, tuple[str, ...]]]:
        return self._catch_up.page(request.after, self._declarations.planned())

    # -- for the kernel and for other parts

    def store(self, stream: str, subject: str, body: Any, key: str | bytes | None, id: str) -> asyncio.Future[bool]:
        """Queue an event for its stream. See `fdn.events.stream_gate.EventSink`."""
        if self._is_closed:
            raise _stopped()
        if self._object_to is not None and (denied := self._object_to(self._node, "publish", subject)):
            raise denied
        if body is not None and len(body) > self._event_bytes_max:
            raise BadRequest(
                f"payload of {len(body)} bytes for {subject!r} exceeds the limit of {self._event_bytes_max}",
                hint="publish less at once, or raise streaming.event_bytes_max and data.body_bytes_max",
            )
        scope = get_scope()
        meta = None if scope is None else inherited_meta(scope)
        if key is not None:
            meta = {**(meta or {}), int(MetaKey.PARTITION_KEY): key}
        outbox = self._outboxes.get(stream)
        if outbox is None:
            outbox = self._outboxes[stream] = StreamOutbox(
                stream, self._requests, self._boot, self._numbers, self.settings.pending_bytes_max, self.why_late
            )
        deadline_at = (scope and scope.deadline_at) or self._loop.time() + self.kernel.settings.calls.timeout_s
        return outbox.put(NewEvent(subject, stored_body(body), meta, id), deadline_at)

    async def read(
        self,
        name: str,
        start: int = 1,
        *,
        since: float = 0.0,
        pattern: str = ">",
        limit: int = 4096,
        wait_s: float = 0.0,
        timeout_s: float | None = None,
    ) -> EventPage:
        """Read from a stream's leader. `LedStream.read` describes the arguments, and `ask` the errors."""
        timeout_s = wait_s + self.kernel.settings.calls.timeout_s if timeout_s is None else timeout_s
        wanted = ReadRange(start, since, pattern, limit, wait_s)
        page: EventPage = await self.ask(name, "read", wanted, reply=EventPage, timeout_s=timeout_s)
        return page

    async def ask(self, name: str, request: str, payload: Any, reply: Any = Any, timeout_s: float | None = None) -> Any:
        """Ask a stream's leader, at least once. The request `PART.VERB` goes to that part's `answer_stream`.

        Raises:
            NotFound: There is no such stream.
            DeadlineExceeded: No leader answered in time.
        """
        await self.settled()
        if self._is_closed or name not in self.catalog:
            raise _stopped() if self._is_closed else no_such_stream(name)
        answered: asyncio.Future[msgspec.Raw | Error] = self._loop.create_future()
        number = self._requests.begin(name, request, payload, answered.set_result)
        try:
            await asyncio.wait([answered], timeout=timeout_s or self.kernel.settings.calls.timeout_s)
        finally:
            self._requests.cancel(number)
        if not answered.done():
            raise DeadlineExceeded(
                f"stream {name} did not answer in time: {self.why_late(name)}", hint="see `fdn members`"
            )
        if isinstance(answer := answered.result(), Error):
            raise answer
        return msgspec.msgpack.decode(answer, type=reply)

    def leader_of(self, name: str) -> str:
        """Return the node id of a stream's leader, or an empty string."""
        return node_of(self.catalog.row(name).leader)

    def name_of(self, copy: str) -> str:
        """Return the name of the node that holds a copy."""
        return node_of(copy).rpartition("-")[0]

    def why_late(self, name: str) -> str:
        """Describe why a stream does not answer."""
        row, up = self.catalog.row(name), self.health.up
        if not row.uid:
            return f"it is not created yet: {self._declarations.pending.get(name, 'see the log of its node')}"
        if reason := outage(self, row):
            return reason
        if row.leader in up:
            return f"its leader {self.name_of(row.leader)} is slow, cut off or restarting"
        return "it has no leader, and a failover needs a majority of the consensus voters"

    def is_seal_blocked(self, name: str) -> bool:
        """Return whether this node's copy has found that the running copies may lack a committed batch."""
        copy = self._holder and self._holder.copies.get(name)
        return bool(copy and copy.is_seal_blocked)

    def route(self, name: str) -> None:
        """Capture a stream's subjects, and those that a member's settings are about to give it."""
        subjects = {*self.catalog.row(name).policy.subjects, *self._catch_up.planned(name)}
        if name in self._declarations.pending:
            subjects.update(self.kernel.settings.streams[name].subjects)
        if self.catalog.route(name, tuple(sorted(subjects))) and self._gate.sink is self:
            self._gate.changed()

    def announce_planned(self) -> None:
        """Tell the members which streams of this node's settings do not exist yet."""
        planned = self._declarations.planned()
        self._planned = zlib.crc32(_encode(planned)) | 1 if planned else 0
        self._gossip()

    # -- the catalog

    async def _open(self, disk: StreamDisk) -> None:
        # The generation keeps a seeded test from giving an emptied store its former id.
        new_id = f"{(self.kernel.rng.getrandbits(48) + self.kernel.identity.generation):012x}"
        serial, rows = await disk.run(disk.store.open, new_id)
        shapes = await disk.run(disk.store.shapes)
        await disk.run(disk.measure)
        self.catalog.learn(rows, serial)
        holder = self._holder = CopyHolder(
            disk, self.settings, self.kernel.wall, self._send, self.catalog.propose, self._spawn, self.name_of, self.ask
        )
        holder.on_leading = lambda led: self._spawn(self._resume_consumers(led))
        holder.on_verdict, holder.on_unanswered = self._gossip, self.watch.on_doubt
        holder.is_upgraded = lambda: self.kernel.identity.is_confirmed
        for row in (renamed(row, [holder.me]) for row in rows):
            if holder.me in row.holders:
                holder.restore(row, *shapes[row.uid])

    async def _run(self) -> None:
        while not self.kernel.is_ready():  # noqa: ASYNC110  # `on_ready` comes after the lifespans, which may publish
            await asyncio.sleep(_POLL_S)
        self._spawn(self.catalog.propose_forever())
        self._spawn(self._declarations.declare_own())
        await self._has_streams.wait()  # a cluster without streams needs no consensus
        while True:
            with contextlib.suppress(Error):
                if (holder := self._holder) is not None and not holder.has_current_rows:
                    await self.catalog.read_all()
                    holder.on_current_rows()
                await self.catalog.follow()
            await self._catch_up.pull()  # consensus has no majority, or this member may not read its keys
            await asyncio.sleep(_RETRY_S)

    async def _ask_store(self, request: str, payload: Any) -> Any:
        return await self.kernel.host.run(self.kernel.consensus.ask_store(request, payload))

    async def _ask_for_rows(self, node: str, payload: Any) -> Any:
        return await self.kernel.host.run(self.kernel.control.ask(node, ReadCatalog.NAME, payload, _PULL_S))

    def _on_row(self, former: StreamRow, row: StreamRow) -> None:
        self.route(row.name)
        self._has_streams.set()
        if self._holder is not None:
            if row.leader == self._holder.me:
                self._note(former, row)
            row = renamed(row, [self._holder.me])
            self._holder.on_row(row)
            if self._holder.me in row.holders and not self.health.fit.union(self._unfit_since).issuperset(row.copies):
                self._review()
        if row.name not in self.catalog:
            if (outbox := self._outboxes.pop(row.name, None)) is not None:
                outbox.close(no_such_stream(row.name))
            self._requests.fail(no_such_stream(row.name), row.name)
        elif (row.uid, row.epoch, row.leader) != (former.uid, former.epoch, former.leader):
            self._requests.on_leader(row.name)
        for callback in self.on_change:
            self._loop.call_soon(callback, row.name)

    def _note(self, former: StreamRow, row: StreamRow) -> None:
        """Write a leader's failovers and repairs to the journal."""
        write, names = self.kernel.journal.write, ", ".join(sorted(map(self.name_of, row.copies)))
        if row.leader != former.leader and row.epoch > 1:
            write("stream", row.name, f"{self.name_of(row.leader)} leads stream {row.name} in epoch {row.epoch}")
        elif row.uid == former.uid and row.copies != former.copies:
            write("stream", row.name, f"stream {row.name} has its copies on {names}")

    def _on_serial(self) -> None:
        if self._holder is not None:
            self._holder.disk.write(self.catalog.serial)
        self._serial_changed.set()
        self._serial_changed.clear()
        self._gossip()

    # -- the members

    def _record(self) -> _StoreRecord:
        holder = self._holder
        store, is_full = (holder.me.partition("/")[2], bool(holder.disk.problem)) if holder else ("", False)
        return _StoreRecord(
            self.catalog.serial, store, is_full, self.settings.stores, self._planned, store_fault(self._disk, holder)
        )

    def _gossip(self) -> None:
        if self._gate.sink is self and not self._is_closed:
            record = self._record()
            self.publish_record(_encode(record) if record.serial or record.planned or record.fault else b"")
            self._review()

    def _review(self) -> None:
        if not self._is_closed:
            self.on_view(self.kernel.view())

    def on_view(self, view: View) -> None:
        self._pieces.keep(view.members)
        records = {}
        for node, data in {**self.records(view), self._node: _encode(self._record())}.items():
            with contextlib.suppress(ValueError):
                if node in view.members and self._is_trusted(node):
                    records[node] = msgspec.msgpack.decode(data, type=_StoreRecord)
        serving = {node for node in records if view.members[node].status == "alive"}
        retiring = {node for node, member in view.members.items() if is_retiring(member)}
        serving = {node for node in serving - retiring if view.members[node].state is NodeState.SERVING}
        self.watch.keep(serving)
        serving -= self.watch.shunned
        self.faults = {
            node: record.fault or StoreFault.FULL for node, record in records.items() if record.fault or record.is_full
        }
        others = {node: record for node, record in records.items() if node != self._node}
        self._catch_up.on_gossip(
            {node: record.serial for node, record in others.items()},
            {node: record.planned for node, record in others.items() if record.planned},
        )
        if self._catch_up.wanted:
            self._has_streams.set()
        if self.is_behind != self._catch_up.is_behind:
            self.is_behind = not self.is_behind
            self._gate.changed()
        if self.is_behind and (self._pulling is None or self._pulling.done()):
            self._pulling = self._spawn(self._catch_up.run())
            self._pulling.add_done_callback(lambda _: self._review())
        stores = {f"{node}/{record.store}": record for node, record in records.items() if record.store}
        full = frozenset(copy for copy, record in stores.items() if record.is_full)
        fit = frozenset(copy for copy, record in stores.items() if record.stores and node_of(copy) in serving) - full
        lost = self._lost(fit)
        left = {node for node, member in view.members.items() if member.status == "left"}
        lost |= {copy for copy in self._unfit_since if node_of(copy) in left or node_of(copy) in retiring}
        health = CopyHealth(
            frozenset(stores),
            fit,
            full,
            lost,
            retiring=frozenset(it for it in lost if node_of(it) in retiring),
            damaged=frozenset(it for it in full if stores[it].fault == StoreFault.DAMAGED),
            hanging=frozenset(it for it in full if stores[it].fault == StoreFault.HANGING),
        )
        if health != self.health:
            self.health = health
            if self._holder is not None:
                self._holder.on_health(health)

    def _lost(self, fit: frozenset[str]) -> frozenset[str]:
        """Return the copies that have been unfit for too long, and set a timer for the next one."""
        now, after_s = self._loop.time(), self.settings.repair_after_s
        listed = set().union(*{copy.row.copies for copy in self._holder.copies.values()}) if self._holder else set()
        self._unfit_since = {copy: self._unfit_since.get(copy, now) for copy in listed - fit}
        if self._repair_timer is not None:
            self._repair_timer.cancel()
        if coming := [since + after_s for since in self._unfit_since.values() if since + after_s > now]:
            self._repair_timer = self._loop.call_at(min(coming) + _POLL_S, self._review)
        return frozenset(copy for copy, since in self._unfit_since.items() if since + after_s <= now)

    def _is_trusted(self, node: str) -> bool:
        """Return whether a member may store copies and pass rows on, because it may change every row anyway."""
        allows = self.kernel.allows
        return allows is None or allows(node, "write", PREFIX + ">")

    # -- messages

    def _send(self, node: str, message: StreamMessage) -> None:
        self._messages_sent += 1
        if node == self._node:
            self._loop.call_soon(self._on_message, node, message)
            return
        encoded = _encode(message)
        envelope = Envelope(_CORE, PROTOCOL, 0, 0, None, msgspec.Raw(encoded))
        try:
            self.kernel.data.links.link(node, Channel.EVENTS).send_exempt(envelope)
        except Unreachable:
            pass  # the sender of each request repeats it
        except OversizedEnvelope:
            try:
                for piece in pieces_of(self._boot + self._messages_sent, encoded):
                    self._send(node, piece)
            except ValueError as error:
                self._dropped.report(node, BadRequest(str(error), hint="raise data.body_bytes_max on every node"))

    def _on_envelope(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        if origin.is_client:
            return
        try:
            message = decode(stored_body(envelope.body).copy(), _messages)
            if isinstance(message, MessagePiece) and (whole := self._pieces.add(origin.peer, message)):
                message = decode(msgspec.Raw(whole), _messages)
        except BadRequest as error:
            self._dropped.report(origin.peer, error)
        else:
            self._on_message(origin.peer, message)

    def _on_message(self, sender: str, message: StreamMessage) -> None:
        holder = self._holder
        if isinstance(message, LeaderAnswer):
            if message.number:
                self._requests.on_answer(sender, message)
            else:
                self.watch.on_answer(sender)
        elif isinstance(message, LeaderRequest) and message.request == DOUBT:
            self.watch.on_doubt(message.stream)
        elif isinstance(message, LeaderRequest):
            self._responder.on_request(sender, message, holder.led.get(message.stream) if holder else None)
        elif holder is None or isinstance(message, MessagePiece):
            return
        elif node_of(message.sender) == sender and self._is_trusted(sender):
            if isinstance(message, Replicate | SealLog) and message.row is not None:
                self.catalog.learn([message.row])
            holder.on_message(message)

    async def _answer_stream(self, led: LedStream, sender: str, request: str, body: msgspec.Raw) -> Any:
        if request == "fingerprint" and self._disk is not None and self._is_trusted(sender):
            return await self._disk.run(self._disk.store.fingerprint, led.uid, msgspec.msgpack.decode(body, type=int))
        if request == "info":
            return {
                "first": led.first,
                "last": led.last,
                "events": led.last - led.first + 1,
                "bytes": led.size,
                "behind": {self.name_of(copy): count for copy, count in led.copy.behind().items()},
                "problem": outage(self, led.copy.row) or shortfall(self, led.copy.row),
            }
        name = request.partition(".")[0]
        part = await self.kernel.load(name) if any(each.name == name for each in PARTS) else None
        if not isinstance(part, StreamReader):
            raise NotFound(f"the leader of stream {led.name} has no request {request[:100]!r}", hint="upgrade the node")
        return await part.answer_stream(led, sender, request, body)

    async def _resume_consumers(self, led: LedStream) -> None:
        """Let the consumers part report the lag of stored groups, also while no consumer runs."""
        if not all(key.startswith("fdn.") for key in led.state):
            with contextlib.suppress(Unreachable):
                consumers = await self.kernel.load("consumers")
                if isinstance(consumers, StreamReader) and not led.ended:
                    consumers.on_leading(led)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        # An empty context: the task must not inherit a publisher's deadline.
        task = self._loop.create_task(work, name="fdn-streams", context=contextvars.Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _stopped() -> Unreachable:
    return Unreachable("this node stopped before the stream answered", hint="use another node", maybe_carried_out=True)
