"""The streams part of a node. It loads on every member of a cluster that has a stream.

It builds on `LogsPart`, which provides the catalog, the replicas and their leaders. On a publishing node, it is the
`EventSink` of `StreamGate`, with one `StreamPublishQueue` for each stream. On a stream's leader, it runs a
`StreamLeader`, whose requests `LeaderResponder` serves.
"""

import asyncio
import contextlib
import itertools
import logging
import zlib
from collections.abc import Awaitable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

import msgspec

from fdn.errors import BadRequest, ConfigError, NotFound, NotLeader, Unreachable
from fdn.events.stream_gate import Crossing, RunEvent
from fdn.parts import PARTS, PartOf
from fdn.runtime.control.request_dispatch import dispatch, responds_to
from fdn.runtime.membership.own_record import OFFERS_BYTES_MAX
from fdn.runtime.membership.view import View
from fdn.scopes.context import get_scope, inherited_meta
from fdn.services.log.message_chunks import stored_body
from fdn.services.log.messages import (
    LeaderRequest,
    ReadRange,
    StreamMessage,
)
from fdn.services.log.part import LogsPart
from fdn.services.log.problems import (
    describe_degradation,
    describe_outage,
    slow_store_problems,
    store_problems,
    stream_problems,
)
from fdn.services.log.records import EventPage, LogMetadata, NewEvent
from fdn.services.log.replica_driver import ReplicaDriver
from fdn.services.log.replication import LogReplica
from fdn.services.log.store import FILE, StreamStore
from fdn.services.streams.admin import StreamDeclarations, no_such_stream
from fdn.services.streams.publish_queue import StreamPublishQueue
from fdn.services.streams.requests import (
    AwaitCatalog,
    ReadCatalog,
)
from fdn.services.streams.responder import LeaderResponder
from fdn.services.streams.stream_leader import StreamLeader
from fdn.services.streams.withdrawn_subjects import may_hold_former
from fdn.system_requests.typed import A, Request
from fdn.transports.wire.envelope import MetaKey
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("StreamReader", "StreamsPart", "StreamsStats")

_log = logging.getLogger(__name__)
_encode = msgspec.msgpack.Encoder().encode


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
    """A part that keeps state in the streams that this node leads. It imports this module, not the reverse."""

    def on_leading(self, leader: StreamLeader) -> object:
        """Restore the part's state from a stream that this node has begun to lead."""

    async def handle_stream_request(self, leader: StreamLeader, sender: str, request: str, body: msgspec.Raw) -> Any:
        """Reply to a member's request named `PART.METHOD`."""


class StreamsPart(LogsPart[StreamLeader]):
    """Connects the publishers' queues and the streams' logs, on the user's loop.

    Attributes:
        narrowed: The metadata records that list withdrawn subjects, by name.
    """

    NOUN = "stream"
    BACKUP_SERVER = "fdn.services.streams.backup:StreamBackupServer"
    MESSAGES = msgspec.msgpack.Decoder(StreamMessage)

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self.stream_of, self.subjects = self.catalog.stream_of, self.catalog.subjects
        self.overlapping = self.catalog.overlapping
        self.narrowed: dict[str, LogMetadata] = {}
        self._gate = kernel.events.gate
        # Awaiting `settled` waits until this node knows every stream that a member knows.
        self.settled = self._gate.settled
        self._check_permission = kernel.events.check_permission
        self._declarations = StreamDeclarations(self)
        self._responder = LeaderResponder(
            self._node,
            self.settings.requests_max,
            self._send,
            self._spawn,
            self._check_permission,
            self._handle_stream_request,
            self._long_polls,
        )
        self._publish_queues: dict[str, StreamPublishQueue] = {}
        # the numbers of this process's submissions, shared by all queues
        self._numbers = itertools.count(1)
        self._event_bytes_max = min(self.settings.event_bytes_max, kernel.settings.data.body_bytes_max)

    async def start(self) -> None:
        kernel = self.kernel
        for name, declared in kernel.settings.streams.items():
            if others := [other for pattern in declared.subjects for other in self.overlapping(pattern)]:
                raise ConfigError(
                    f"the subjects of [streams.{name}] and [streams.{others[0]}] overlap",
                    hint="choose subjects that no other stream stores",
                )
            self.route(name)
        folder = kernel.identity.folder
        await self._begin(StreamStore(folder / FILE, self._node) if folder and self._may_store(folder / FILE) else None)
        self._gate.sink = self
        self.announce_planned()
        self._gate.changed()
        self._spawn(self._declare_own())

    def problems(self) -> Iterator[Problem]:
        if self._disk is not None:
            yield from store_problems(self.kernel.identity.name, self._disk, self._driver, self._open_failure)
            yield from slow_store_problems(self, self._disk)
        yield from stream_problems(self)
        yield from self._declarations.problems()

    async def leave(self) -> None:
        if waiting := [future for queue in self._publish_queues.values() for future in queue.waiting()]:
            await asyncio.wait(waiting, timeout=self.kernel.settings.stop_timeout_s / 2)

    def unfinished(self) -> int:
        return sum(queue.unacknowledged() for queue in self._publish_queues.values())

    async def close(self) -> None:
        for queue in self._publish_queues.values():
            queue.close(self._stopped_error())
        await super().close()

    def stats(self) -> StreamsStats:
        driver = self._driver
        replicas, led_count = (len(driver.replicas), len(driver.leaders)) if driver else (0, 0)
        disk = (driver.disk.syncs, driver.disk.used_bytes) if driver else (0, 0)
        return StreamsStats(
            len(self.catalog), replicas, led_count, self.unfinished(), self._messenger.sent_count, *disk
        )

    async def respond(self, request: Request[A], timeout_s: float | None) -> A:
        return await dispatch(request, self, self._declarations)

    @responds_to(AwaitCatalog)
    async def _await_catalog(self, request: AwaitCatalog) -> str:
        return await self._await_serial(request.serial)

    @responds_to(ReadCatalog)
    async def _read_catalog(self, request: ReadCatalog) -> tuple[int, list[LogMetadata], dict[str, tuple[str, ...]]]:
        return self._catch_up.page(request.after, self._declarations.planned())

    # -- for the kernel and for other parts

    def store(
        self, stream: str, subject: str, body: Any, key: str | bytes | None, id: str, crossing: Crossing = None
    ) -> asyncio.Future[bool]:
        """Queue an event for its stream. See `fdn.events.stream_gate.EventSink`."""
        scope = get_scope()
        meta = None if scope is None else inherited_meta(scope)
        event = self._new_event(subject, body, key, id, {**(meta or {}), **crossing} if crossing else meta)
        deadline_at = (scope and scope.deadline_at) or self._loop.time() + self.kernel.settings.calls.timeout_s
        return (self._publish_queues.get(stream) or self._new_publish_queue(stream)).put(event, deadline_at)

    def store_run(self, stream: str, events: Sequence[RunEvent], deadline_at: float) -> Awaitable[Collection[int]]:
        """Queue several events for their stream. See `fdn.events.stream_gate.EventSink`."""
        new = list(itertools.starmap(self._new_event, events))
        return (self._publish_queues.get(stream) or self._new_publish_queue(stream)).put_run(new, deadline_at)

    def _new_event(
        self, subject: str, body: Any, key: str | bytes | None, id: str, meta: dict[int, Any] | None = None
    ) -> NewEvent:
        if self._is_closed:
            raise self._stopped_error()
        if self._check_permission is not None and (denied := self._check_permission(self._node, "publish", subject)):
            raise denied
        if body is not None and len(body) > self._event_bytes_max:
            raise BadRequest(
                f"payload of {len(body)} bytes for {subject!r} exceeds the limit of {self._event_bytes_max}",
                hint="publish less at once, or raise streaming.event_bytes_max and data.body_bytes_max",
            )
        if key is not None:
            meta = {**(meta or {}), int(MetaKey.PARTITION_KEY): key}
        return NewEvent(subject, stored_body(body), meta, id)

    def _new_publish_queue(self, stream: str) -> StreamPublishQueue:
        limit = self.settings.pending_bytes_max
        self._publish_queues[stream] = StreamPublishQueue(
            stream, self._requests, self._messenger.boot, self._numbers, limit, self.timeout_reason
        )
        return self._publish_queues[stream]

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
        """Read from a stream's leader. `StreamLeader.read` describes the arguments, and `request_leader` the errors."""
        timeout_s = wait_s + self.kernel.settings.calls.timeout_s if timeout_s is None else timeout_s
        wanted = ReadRange(start, since, pattern, limit, wait_s)
        page: EventPage = await self.request_leader(name, "read", wanted, reply=EventPage, timeout_s=timeout_s)
        return page

    async def request_leader(
        self, name: str, request: str, payload: Any, reply: Any = Any, timeout_s: float | None = None
    ) -> Any:
        """Send a request to a stream's leader, at least once.

        `PART.METHOD` goes to that part's `handle_stream_request`.

        Raises:
            NotFound: There is no such stream.
            DeadlineExceeded: No leader replied in time.
        """
        if not self._is_closed and not await self.exists(name):
            raise no_such_stream(name)
        return await self.send_to_leader(name, request, payload, reply, timeout_s)

    async def exists(self, name: str | None = None) -> bool:
        """Return whether the cluster has this stream, or any stream for None.

        Raises:
            Unreachable: This node knows of none, and reaches no majority of the voters.
        """
        await self.settled()
        return await self._follower.find(
            lambda: bool(self.catalog) if name is None else name in self.catalog, "streams"
        )

    def formerly_storing(self, pattern: str) -> list[str]:
        """Return the names of the streams that store no subject of `pattern`, but may hold such events from before."""
        names = {name for name, row in self.narrowed.items() if may_hold_former(row, pattern, self.kernel.wall())}
        return sorted(names.difference(self.overlapping(pattern))) if names else []

    def timeout_reason(self, name: str) -> str:
        if not self.catalog.metadata(name).uid:
            return f"it is not created yet: {self._declarations.pending.get(name, 'see the log of its node')}"
        return super().timeout_reason(name)

    def route(self, name: str) -> None:
        """Route a stream's subjects to it, including those that a member's settings are about to add."""
        subjects = {*self.catalog.metadata(name).policy.subjects, *self._catch_up.planned(name)}
        if name in self._declarations.pending:
            subjects.update(self.kernel.settings.streams[name].subjects)
        if not self.catalog.route(name, tuple(sorted(subjects))):
            return
        # `start` routes the declared streams before it registers this part with the gate.
        if self._gate.sink is self:
            self._gate.changed()
        if (consumers := self.kernel.started("consumers")) is not None:
            consumers.on_subjects(subjects)

    def announce_planned(self) -> None:
        """Gossip this node's declared streams that the cluster does not store yet.

        A larger plan than `transient_bytes_max` is left out. Publishers that wait for this node then hold all subjects.
        """
        planned = self._declarations.planned()
        # `| 1` keeps the checksum from being 0, which means that nothing is planned.
        self._plan_digest = zlib.crc32(_encode(planned)) | 1 if planned else 0
        free_bytes = OFFERS_BYTES_MAX - len(self.kernel.view().offers.get(self._node, b""))
        if free_bytes < 0:  # the offers are compressed, in a record with a higher limit
            free_bytes = OFFERS_BYTES_MAX
        self._plan = planned if len(_encode(planned)) <= min(free_bytes, self.declared.transient_bytes_max) else {}
        self._gossip()

    # -- the catalog

    async def _declare_own(self) -> None:
        await self._until_ready()
        await self._declarations.declare_own()

    def _on_metadata(self, former: LogMetadata, metadata: LogMetadata) -> None:
        super()._on_metadata(former, metadata)
        self.narrowed.pop(metadata.name, None)
        if metadata.withdrawn:
            self.narrowed[metadata.name] = metadata
        self._declarations.report_withdrawn(former, metadata)
        if self._declarations.abandoned(metadata):
            self._spawn(self._declarations.restore_subjects())
        if metadata.name not in self.catalog:
            if (queue := self._publish_queues.pop(metadata.name, None)) is not None:
                queue.close(no_such_stream(metadata.name))
            self._requests.fail(metadata.name, lambda: no_such_stream(metadata.name))

    def on_view(self, view: View) -> None:
        super().on_view(view)
        if self._declarations.next_abandoned():
            self._spawn(self._declarations.restore_subjects())

    def _is_new_cluster(self, view: View) -> bool:
        return not self._gate.is_uninformed

    def _on_behind(self) -> None:
        self._gate.changed()

    # -- on a stream's leader

    def _create_leader(self, replica: LogReplica, loaded: Any, driver: ReplicaDriver[StreamLeader]) -> StreamLeader:
        name = replica.metadata.name
        _log.info("this node leads stream %s in epoch %d", name, replica.metadata.epoch, extra={"stream": name})
        if replica.metadata.restoring:
            from fdn.services.streams.backup import RestoringStream

            return RestoringStream(replica, loaded, driver.disk, self.settings, touch=driver.schedule_tick)
        return StreamLeader(replica, loaded, driver.disk, self.settings, self.kernel.wall, driver.schedule_tick)

    def _on_leading(self, leader: StreamLeader) -> None:
        if not leader.replica.metadata.restoring:
            self._spawn(self._resume_consumers(leader))

    def _on_request(self, sender: str, request: LeaderRequest) -> None:
        leader = self._driver.leaders.get(request.stream) if self._driver else None
        if leader is not None and leader.replica.metadata.restoring and request.request != "fingerprint":
            leader = None  # refused with `NotLeader` during a restore; the sender retries
        self._responder.on_request(sender, request, leader)

    async def _handle_stream_request(self, leader: StreamLeader, sender: str, request: str, body: msgspec.Raw) -> Any:
        """Reply to `fingerprint` and `info`, and pass any other request to the part that its name begins with."""
        if request == "fingerprint" and self._disk is not None and self._is_trusted(sender):
            return await self._disk.run(
                self._disk.store.fingerprint, leader.uid, msgspec.msgpack.decode(body, type=int)
            )
        if request == "info":
            return {
                "first": leader.first,
                "last": leader.last,
                "events": leader.replica.metadata.count(leader.first - 1, leader.last),
                "bytes": leader.size,
                "behind": {self.name_of(replica): count for replica, count in leader.replica.behind().items()},
                "problem": describe_outage(self, leader.replica.metadata)
                or describe_degradation(self, leader.replica.metadata),
            }
        name = request.partition(".")[0]
        part = await self.kernel.load(name) if any(each.name == name for each in PARTS) else None
        if not isinstance(part, StreamReader):
            raise NotFound(
                f"the leader of stream {leader.name} has no request {request[:100]!r}", hint="upgrade the node"
            )
        return await part.handle_stream_request(leader, sender, request, body)

    async def _resume_consumers(self, leader: StreamLeader) -> None:
        """Let the consumers part report the lag of stored groups, also while no consumer runs."""
        # Every state key without `fdn.` belongs to a consumer group.
        if not all(key.startswith("fdn.") for key in leader.state):
            with contextlib.suppress(Unreachable, NotLeader):  # this node stops
                consumers = await self.kernel.load("consumers")
                if isinstance(consumers, StreamReader) and not leader.ended:
                    consumers.on_leading(leader)
