"""The base class of the parts that run replicated logs in a node.

Streams and partitions each derive a part from it, with their own file, metadata records and protocol. `LogsPart`
connects the catalog, the store, the replicas and the network. It gossips the state of this node's store, and derives
the health of all stores from the members' gossip. Failover and placement act on that health.

The *catalog* is this node's cache of all logs' metadata records ("rows" on the wire). A *declaration* creates, updates
or deletes a log, and raises the catalog's *serial*. A replica is named `NODE_ID/STORE_ID`, and is *fit* if it can take
work. `member.standing` is a member's gossiped Raft status.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.errors import BadRequest, Corrupt, DeadlineExceeded, Denied, Error, Unreachable, to_wire
from fdn.messages.failure_log import FailureLog
from fdn.messages.payloads import decode
from fdn.parts import PartOf, resolve
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.membership.view import NodeState, View
from fdn.runtime.parts.hand_over import PendingMove, StopSafety, is_retiring
from fdn.runtime.parts.part import Part
from fdn.scopes.background import TaskSet, cancel
from fdn.services.log.catalog import LogCatalog
from fdn.services.log.catch_up import CatalogCatchUp
from fdn.services.log.disk import StoreFault, StreamDisk
from fdn.services.log.hand_over import pending_moves, safety_of_stop
from fdn.services.log.leader_requests import LeaderRequests
from fdn.services.log.long_polls import RENEW, LeaderLongPolls
from fdn.services.log.message_chunks import LogMessageAssembler, split_message, stored_body
from fdn.services.log.messages import (
    LeaderReply,
    LeaderRequest,
    LogMessageChunk,
    ReplicaMessage,
    Replicate,
    SealLog,
)
from fdn.services.log.peer_watchdog import CHECK_LEADER, LogPeerWatchdog
from fdn.services.log.placement import ReplicaHealth, with_current_names
from fdn.services.log.problems import describe_outage, store_fault
from fdn.services.log.records import LogMetadata, node_of
from fdn.services.log.replaced_voters import ReplacedVoters
from fdn.services.log.replica_driver import LeaderT, ReplicaDriver
from fdn.services.log.replication import LogReplica
from fdn.services.log.settings import StreamingSettings
from fdn.services.log.store import StreamStore
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.wire.envelope import NIL, Envelope, Kind
from fdn.values.entropy import random_bits

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("LogsPart",)

_log = logging.getLogger("fdn.services.streams.logs")
_CORE: Final = int(Kind.CORE)
_RETRY_S: Final = 0.5
_LARGE_CLUSTER_MEMBERS: Final = 32  # members; a cluster with more counts as large
_POLL_S: Final = 0.02
_PULL_S: Final = 2.0
_SLOW_EXPIRY_S: Final = 300.0  # a slow store that has not written for this long is no longer considered slow
_TIMEOUT_SHARE: Final = 0.8  # of `calls.timeout_s`, so that the caller still gets the reason
_encode = msgspec.msgpack.Encoder().encode


class _StoreRecord(msgspec.Struct, array_like=True, frozen=True):
    """The state of a member's catalog and store, as that member gossips it."""

    serial: int  # of the member's catalog
    store: str  # the id of its store; empty without a data directory
    is_full: bool
    stores: bool  # its setting `streaming.stores`
    planned: int  # a digest of the streams that its settings are about to create, or 0
    fault: int = 0  # a `StoreFault`
    is_stuck: bool = False  # whether its user's loop hangs in a read
    peak: int = 0  # its longest recent write, as in `StoreWriteLatency`
    plan: dict[str, tuple[str, ...]] = {}  # the subjects behind `planned`, by stream; empty if they do not fit

    def encoded(self) -> bytes:
        """Return the wire form, which omits an empty plan."""
        return _encode(self if self.plan else msgspec.structs.astuple(self)[:-1])


class LogsPart(Part, Generic[LeaderT]):
    """Connects a catalog and this node's replicas, on the user's loop. `LeaderT` is the class of a log's leader.

    Attributes:
        NOUN: What messages call one log. It also names the protocol, the metadata and the request for the catalog.
        MESSAGES: Decodes the protocol's messages.
        BACKUP_SERVER: The subclass of `LogBackupServer`, as `module:Class`.
        is_behind: Whether a member or consensus may know a newer declaration.
        health: The state of the members' stores.
        faults: The `StoreFault` of each member that has one, by node id.
        is_slow: Whether this node's writes take far longer than those of the other replicas.
        watchdog: Detects the members that reply to no message of the protocol.
    """

    NOUN: ClassVar[str]
    BACKUP_SERVER: ClassVar[str]
    MESSAGES: ClassVar["msgspec.msgpack.Decoder[Any]"]

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self.settings: StreamingSettings = kernel.settings.parts.get("streaming") or StreamingSettings()
        self._protocol, self._prefix = f"fdn.{self.NOUN}", f"fdn.{declared.rows}/"
        rows = MetadataStore(self._request_store, timeout_s=kernel.settings.calls.timeout_s)
        self.catalog = LogCatalog(rows, self._on_metadata, self._on_serial, self._prefix)
        self.is_behind = self.is_slow = False
        self._slow_timer: asyncio.TimerHandle | None = None
        self._loop, self._node = kernel.loop, kernel.identity.node
        self.watchdog = LogPeerWatchdog(
            self._loop,
            self._node,
            self.settings.silent_after_s,
            self.catalog.metadata,
            self._send,
            self._refresh_health,
        )
        self._requests = LeaderRequests(
            self._loop,
            kernel.rng,
            self.leader_of,
            lambda node, message, size: self._send(node, message),
            self.watchdog.suspect,
            self._timeout_error,
            self._send,
        )
        self.watchdog.is_starved = self._requests.is_starved = self._should_throttle
        self.watchdog.round_trip_s = kernel.control.round_trip_s
        self._long_polls = LeaderLongPolls(self._loop)
        self._gossiped = 0  # the serial in this node's record
        # identifies this process in the ids of requests and of chunked messages
        self._boot = random_bits(53)
        self._disk: StreamDisk | None = None
        self._driver: ReplicaDriver[LeaderT] | None = None
        self._open_failure = ""
        self.health = ReplicaHealth()
        self.faults: dict[str, int] = {}
        # for each unfit replica of this node's logs, the loop time since which it is unfit
        self._unfit_since: dict[str, float] = {}
        self._replaced_voters = ReplacedVoters()
        self._repair_timer: asyncio.TimerHandle | None = None
        self._catch_up = CatalogCatchUp(self.catalog, kernel.rng, self._fetch_catalog_page, self.route)
        # until consensus is read, the stored metadata may be of a discarded history
        self._has_unchecked_metadata = False
        # gossiped in `_StoreRecord`; only a subclass changes them
        self._planned = 0
        self._plan: dict[str, tuple[str, ...]] = {}
        self._serial_changed = asyncio.Event()
        self._has_logs = asyncio.Event()
        self._pulling: asyncio.Task[None] | None = None
        self._tasks = TaskSet(f"fdn-{self.NOUN}s")
        self._spawn = self._tasks.spawn
        self._dropped = FailureLog(self._loop, f"%d {self.NOUN} message(s) were dropped, the last with %s: %s")
        self._chunks = LogMessageAssembler()
        self._backup_server: Any = None
        # the sender and the number of each backup request in progress, so that a retry does not run beside it
        self._backup_requests: set[tuple[str, int]] = set()
        self._messages_sent = 0
        self._is_started = self._is_closed = False

    # -- for subclasses

    def _create_leader(self, replica: LogReplica, loaded: Any, driver: ReplicaDriver[LeaderT]) -> LeaderT:
        """Create the leader of a log from the result of the store's `load`."""
        raise NotImplementedError

    def _on_leading(self, leader: LeaderT) -> None:
        """React to a leader that has become ready for requests."""

    def _on_request(self, sender: str, request: LeaderRequest) -> None:
        """Handle a member's request, whether or not this node leads the log."""
        raise NotImplementedError

    def _on_behind(self) -> None:
        """React to a change of `is_behind`."""

    def _adjust_health(self, health: ReplicaHealth, view: View) -> ReplicaHealth:
        """Return the health that placement uses."""
        return health

    def _is_new_cluster(self, view: View) -> bool:
        """Return whether the members show that consensus, and so any log, has never existed."""
        raise NotImplementedError

    def route(self, name: str) -> None:
        """React to a change of a log's metadata, or of a member's plan for that log."""

    def _may_store(self, path: Path) -> bool:
        """Return whether to open a store.

        A stateless node opens only an existing one, so that its replicas can move.
        """
        return not self.kernel.settings.stateless or path.exists()

    async def _begin(self, store: StreamStore | None) -> None:
        """Open the store, and begin to take messages and to follow the catalog."""
        if store is not None:
            # `StreamDisk` takes a loop that the control plane shares for one with virtual time.
            is_virtual = self.kernel.host.loop is self._loop
            self._disk = StreamDisk(store, self.settings, self._loop, self._gossip, is_virtual)
            try:
                await self._open(self._disk)
            except (Corrupt, Unreachable) as error:
                self._open_failure = error.message
                _log.error("this node stores no %ss until its next start: %s", self.NOUN, error)
        self.kernel.data.protocols[self._protocol] = self._on_envelope
        self._is_started = True
        self._spawn(self._run())

    async def _await_serial(self, serial: int) -> str:
        """Wait briefly for the declaration `serial`. Return this node's replica name if it can take a replica, or "".

        The wait ends after `_PULL_S`, even if the catalog is still behind.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_PULL_S):
                while self.catalog.serial < serial:
                    await self._serial_changed.wait()
        return self._driver.me if self._driver and (self._driver.me in self.health.fit or self.is_slow) else ""

    async def _find(self, is_found: Callable[[], bool], what: str) -> bool:
        """Return whether the catalog fulfils `is_found`. Only consensus, or a new cluster, can prove that it does not.

        Raises:
            Unreachable: This node cannot know. The message names `what`.
        """
        if is_found():
            return True
        try:
            async with asyncio.timeout(_TIMEOUT_SHARE * self.kernel.settings.calls.timeout_s):
                while not is_found() and not await self._has_read_catalog():  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            text = f"node {self.kernel.identity.name} has not met its cluster, and cannot know its {what}"
            raise Unreachable(text, hint="start the other nodes; see `fdn members`") from None
        return is_found()

    async def _has_read_catalog(self) -> bool:
        """Try to load every declaration that the cluster has acknowledged.

        Return whether the catalog can be relied on.
        """
        view = self.kernel.view()
        if not view.has_leader:
            return not self._has_logs.is_set() and self._is_new_cluster(view)
        try:
            await self.catalog.read_declarations()
        except Error as error:
            return isinstance(error, Denied)  # a member that may not read consensus must rely on gossip
        return True

    def _stopped_error(self) -> Unreachable:
        text = f"this node stopped before the {self.NOUN} answered"
        return Unreachable(text, hint="use another node", maybe_carried_out=True)

    # -- for the host and for other parts

    async def hand_over(self) -> Sequence[PendingMove]:
        moves = await pending_moves(self)
        if moves or self._driver is None or not self.kernel.view().has_leader:
            return moves
        # A declaration may list this replica although no member gossips it, because its author got no reply.
        if not await self._has_read_catalog():
            return [PendingMove(f"the copies of new {self.NOUN}s", "consensus does not answer")]
        return await pending_moves(self)

    def is_safe_to_stop(self) -> StopSafety:
        return safety_of_stop(self)

    def skip_grace_period(self, node: str) -> None:
        """Skip the wait of `streaming.repair_after_s` for the replicas on a node that are unfit now."""
        self._unfit_since |= {replica: -math.inf for replica in self._unfit_since if node_of(replica) == node}
        self._refresh_health()

    async def close(self) -> None:
        self._is_closed = True
        self._requests.close(self._stopped_error)
        self.watchdog.close()
        cancel(self._repair_timer, self._slow_timer)
        if self._driver is not None:
            self._driver.close()
            self._driver = None
        cancel(*self._tasks)
        if self._disk is not None:
            await self._disk.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def send_to_leader(
        self, name: str, request: str, payload: Any, reply: Any = Any, timeout_s: float | None = None
    ) -> Any:
        """Send a request to a log's leader, at least once, and return the reply.

        A payload whose attribute `stands` is true makes the request a long poll.

        Raises:
            DeadlineExceeded: No leader replied in time.
        """
        if self._is_closed:
            raise self._stopped_error()
        message = self._requests.build_request(name, request, payload)
        timeout_s = timeout_s or self.kernel.settings.calls.timeout_s
        return msgspec.msgpack.decode(
            await self._requests.send_request(name, message, len(message.body), timeout_s), type=reply
        )

    def new_request_id(self) -> str:
        """Return an id for an idempotent request that has come without one. See `fdn.services.log.reply_cache`."""
        return f"{self._boot:x}-{self._requests.next_number():x}"

    def _timeout_error(self, name: str, hint: str = "see `fdn members`") -> DeadlineExceeded:
        return DeadlineExceeded(f"{self.NOUN} {name} did not answer in time: {self.timeout_reason(name)}", hint=hint)

    def leader_of(self, name: str) -> str:
        """Return the node id of a log's leader, or an empty string."""
        return node_of(self.catalog.metadata(name).leader)

    def name_of(self, replica: str) -> str:
        """Return the name of the node that holds a replica."""
        return node_of(replica).rpartition("-")[0]

    def timeout_reason(self, name: str) -> str:
        """Describe why a log does not reply."""
        metadata, up = self.catalog.metadata(name), self.health.up
        if reason := describe_outage(self, metadata):
            return reason
        if metadata.restoring:
            return "its restore is unfinished; see `fdn backup status`"
        if metadata.leader in up:
            return f"its leader {self.name_of(metadata.leader)} is slow, cut off or restarting"
        return "it has no leader, and a failover needs a majority of the consensus voters"

    def is_seal_blocked(self, name: str) -> bool:
        """Return whether this node's replica has found that the running replicas may lack a committed batch."""
        replica = self._driver and self._driver.replicas.get(name)
        return bool(replica and replica.is_seal_blocked)

    # -- the catalog

    async def _open(self, disk: StreamDisk) -> None:
        """Open the store, load its metadata into the catalog, and restore its replicas."""
        # The generation keeps a seeded test from giving an emptied store its former id.
        new_id = f"{(self.kernel.rng.getrandbits(48) + self.kernel.identity.generation):012x}"
        serial, records = await disk.run(disk.store.open, new_id)
        # By uid: the index of each epoch's last batch, and a committed index.
        shapes = await disk.run(disk.store.log_ends)
        await disk.run(disk.measure)
        if records and not (clock := self.kernel.clock).is_confirmed:
            clock.last_stored_at = max(await disk.run(disk.store.last_time), clock.last_stored_at)
        self.catalog.learn(records, serial)
        self._has_unchecked_metadata = bool(records)
        effects = self._send, self.catalog.propose, self._spawn, self.name_of, self.send_to_leader
        driver = self._driver = ReplicaDriver(disk, self.kernel.wall, self._create_leader, *effects)
        driver.on_leading = self._on_leading
        driver.is_time_confirmed = lambda: self.kernel.clock.is_confirmed
        driver.on_trust_changed, driver.on_unanswered = self._gossip, self.watchdog.check_replicas
        driver.is_upgraded = lambda: self.kernel.identity.may_write("0.2.0")
        self.catalog.replica_names = driver.replicas
        driver.stretched = self.kernel.control.stretched
        for metadata in (with_current_names(metadata, [driver.me]) for metadata in records):
            if driver.me in metadata.all_replicas:
                driver.restore(metadata, *shapes[metadata.uid])

    async def _until_ready(self) -> None:
        """Wait until the node is ready, polling less often as a join takes longer.

        `on_ready` would come too late: it follows the lifespans, which may already publish.
        """
        began = self._loop.time()
        while not self.kernel.is_ready():  # noqa: ASYNC110
            await asyncio.sleep(min(max(_POLL_S, (self._loop.time() - began) / 4), _PULL_S))

    async def _run(self) -> None:
        """Follow the catalog in consensus, and pull it from members whenever that fails."""
        await self._until_ready()
        self._spawn(self.catalog.propose_forever())
        await self._has_logs.wait()  # a cluster without logs needs no consensus
        while True:
            with contextlib.suppress(Error):
                await self.catalog.follow(await self._reload_catalog())
            await self._catch_up.pull()  # consensus has no majority, or this member may not read its keys
            await asyncio.sleep(_RETRY_S)

    async def _reload_catalog(self) -> int:
        """Reconcile all metadata with consensus, and return its revision."""
        try:
            revision = await self.catalog.read_all()
        finally:
            if self._has_unchecked_metadata:
                self._has_unchecked_metadata = False
                self._refresh_health()
        if self._driver is not None and not self._driver.has_current_metadata:
            self._driver.on_current_metadata()
        return revision

    async def _request_store(self, request: str, payload: Any) -> Any:
        return await self.kernel.host.run(self.kernel.consensus.request_store(request, payload))

    async def _fetch_catalog_page(self, node: str, payload: Any) -> Any:
        return await self.kernel.host.run(
            self.kernel.control.send_request(
                node, f"{self._protocol}.rows", payload, self.kernel.control.stretched(_PULL_S, [node])
            )
        )

    def _on_metadata(self, former: LogMetadata, metadata: LogMetadata) -> None:
        self.route(metadata.name)
        self._has_logs.set()
        if self._driver is not None:
            if metadata.leader == self._driver.me:
                self._write_journal(former, metadata)
            metadata = with_current_names(metadata, [self._driver.me])
            self._driver.on_metadata(former, metadata)
            # A listed replica that is neither fit nor known as unfit needs its entry in `_unfit_since`.
            if self._driver.me in metadata.all_replicas and not self.health.fit.union(self._unfit_since).issuperset(
                metadata.copies
            ):
                self._refresh_health()
        if metadata.uid and (metadata.uid, metadata.epoch, metadata.leader) != (
            former.uid,
            former.epoch,
            former.leader,
        ):
            self._requests.on_leader(metadata.name)

    def _write_journal(self, former: LogMetadata, metadata: LogMetadata) -> None:
        """Write a leader's failovers and repairs to the journal."""
        write, names = self.kernel.journal.write, ", ".join(sorted(map(self.name_of, metadata.copies)))
        what = f"{self.NOUN} {metadata.name}"
        if metadata.leader != former.leader and metadata.epoch > 1:
            write(self.NOUN, metadata.name, f"{self.name_of(metadata.leader)} leads {what} in epoch {metadata.epoch}")
        elif metadata.uid == former.uid and metadata.copies != former.copies:
            write(self.NOUN, metadata.name, f"{what} has its copies on {names}")

    def _on_serial(self) -> None:
        if self._driver is not None:
            # The store takes a plain number as the catalog's serial.
            self._driver.disk.write(self.catalog.serial)
        # Setting and clearing the event wakes only those callers that are waiting now.
        self._serial_changed.set()
        self._serial_changed.clear()
        self._gossip()

    # -- the members

    def _record(self) -> _StoreRecord:
        driver = self._driver
        store, is_full = (driver.me.partition("/")[2], bool(driver.disk.problem)) if driver else ("", False)
        stores = self.settings.stores and not self.kernel.settings.stateless and not self.is_slow
        return _StoreRecord(
            serial=self.catalog.serial,
            store=store,
            is_full=is_full,
            stores=stores,
            planned=self._planned,
            fault=store_fault(self._disk, driver),
            peak=driver.disk.latency.peak if driver else 0,
            plan=self._plan,
        )

    def disk_processes(self) -> set[tuple[str, int]]:
        """Return the running members that may have a store. A list of stores is outdated when they change."""
        return {
            # `incarnation[0]` is the generation, which changes with each restart.
            (it.node, it.incarnation[0])
            for it in self.kernel.view().members.values()
            if it.status == "alive" and it.standing and it.standing.storage == "disk" and not it.is_stateless
        }

    def is_large_cluster(self) -> bool:
        """Return whether the cluster has so many members that each node must limit its messages."""
        return len(self.kernel.view().members) > _LARGE_CLUSTER_MEMBERS

    def _should_throttle(self) -> bool:
        """Return whether retries and pings must slow down, because a large cluster's machine lacks CPU time.

        In a small cluster they add no load, and they end outages.
        """
        return self.kernel.control.is_starved() and self.is_large_cluster()

    def _gossip(self) -> None:
        """Publish the state of this node's catalog and store, and recompute the health."""
        if self._is_started and not self._is_closed:
            record = self._record()
            if not record.store and record.serial <= self._catch_up.wanted_serial and self.is_large_cluster():
                # Others announce this serial. If each worker did, a new leader would cost a message for each pair.
                record = msgspec.structs.replace(record, serial=self._gossiped)
            self._gossiped = record.serial
            # While there is no declaration, plan or fault, the record is empty.
            self.publish_record(record.encoded() if record.serial or record.planned or record.fault else b"")
            self._refresh_health()

    def _gossip_stuck(self) -> None:
        """Announce a hanging disk from the control plane's loop, while the user's loop is blocked."""
        record = msgspec.structs.replace(self._record(), is_full=True, fault=StoreFault.HANGING, is_stuck=True)
        self.publish_record(record.encoded())

    def stuck_nodes(self, view: View) -> set[str]:
        """Return the ids of the other members whose user's loop hangs in a read of their store."""
        return {node for node, it in self._decoded(self.records(view), view) if it.is_stuck and node != self._node}

    def _decoded(self, records: dict[str, bytes], view: View) -> Iterator[tuple[str, _StoreRecord]]:
        for node, data in records.items():
            with contextlib.suppress(ValueError):
                if node in view.members and self._is_trusted(node):
                    yield node, msgspec.msgpack.decode(data, type=_StoreRecord)

    def _refresh_health(self) -> None:
        """Recompute the health of the stores from the current membership view."""
        if not self._is_closed:
            self.on_view(self.kernel.view())

    def on_view(self, view: View) -> None:
        """Derive the stores' health from the members' gossip, and start a catch-up if the catalog is behind.

        - A store is `up` if its member gossips a record with a store id.
        - It is `fit` if it also has no disk problem, and its record has `stores`. Its member must be alive, serving,
          not retiring, and not `unresponsive` to the watchdog. A failover moves a leadership off an unfit store.
        - A replica of this node's logs is `lost` after it has been unfit for `streaming.repair_after_s`, or at once if
          its node has left, retires, or is dead and has lost its vote. Repair replaces a lost replica.
        """
        self._chunks.retain(view.members)
        records = dict(self._decoded({**self.records(view), self._node: _encode(self._record())}, view))
        serving = {node for node in records if view.members[node].status == "alive"}
        retiring = {node for node, member in view.members.items() if is_retiring(member)}
        serving = {node for node in serving - retiring if view.members[node].state is NodeState.SERVING}
        self.watchdog.retain(serving)
        serving -= self.watchdog.unresponsive
        self.faults = {
            node: record.fault or StoreFault.FULL for node, record in records.items() if record.fault or record.is_full
        }
        others = {node: record for node, record in records.items() if node != self._node}
        for record in others.values():
            if record.plan:
                self._catch_up.learn_plan(record.planned, record.plan)
        self._catch_up.on_gossip(
            {node: record.serial for node, record in others.items()},
            {node: record.planned for node, record in others.items() if record.planned},
        )
        if self._catch_up.wanted_serial:
            self._has_logs.set()
        if self.is_behind != (self._catch_up.is_behind or (self._has_unchecked_metadata and view.has_leader)):
            self.is_behind = not self.is_behind
            self._on_behind()
        if self._catch_up.is_behind and (self._pulling is None or self._pulling.done()):
            self._pulling = self._spawn(self._catch_up.run())
            self._pulling.add_done_callback(lambda _: self._refresh_health())
        stores = {f"{node}/{record.store}": record for node, record in records.items() if record.store}
        full = frozenset(replica for replica, record in stores.items() if record.is_full)
        self._check_slow_store(
            {replica: it.peak for replica, it in stores.items() if node_of(replica) in serving and replica not in full}
        )
        fit = (
            frozenset(replica for replica, record in stores.items() if record.stores and node_of(replica) in serving)
            - full
        )
        lost = self._lost_replicas(fit)
        left = {node for node, member in view.members.items() if member.status == "left"}
        if self.settings.follows_votes:
            left |= self._replaced_voters.among({*map(node_of, self._unfit_since)}, view)
        lost |= {replica for replica in self._unfit_since if node_of(replica) in left or node_of(replica) in retiring}
        health = ReplicaHealth(
            frozenset(stores),
            fit,
            full,
            lost,
            retiring=frozenset(it for it in lost if node_of(it) in retiring),
            damaged=frozenset(it for it in full if stores[it].fault == StoreFault.DAMAGED),
            hanging=frozenset(it for it in full if stores[it].fault == StoreFault.HANGING),
        )
        if (health := self._adjust_health(health, view)) != self.health:
            self.health = health
            if self._driver is not None:
                self._driver.on_health(health)

    def _check_slow_store(self, peaks: dict[str, int]) -> None:
        """Declare this store unfit while it is far slower than the others. Its leaderships then move."""
        if (driver := self._driver) is None:
            return
        latency = driver.disk.latency
        latency.is_large_cluster = self.is_large_cluster()
        if self._loop.time() >= latency.written_at + _SLOW_EXPIRY_S:
            latency.reset_streak()
        if self._slow_timer is not None:
            self._slow_timer.cancel()
        if is_slow := latency.is_slower_than_peers((it.metadata for it in driver.replicas.values()), peaks):
            self._slow_timer = self._loop.call_at(latency.written_at + _SLOW_EXPIRY_S + _POLL_S, self._refresh_health)
        if is_slow != self.is_slow:
            self.is_slow = is_slow
            self._loop.call_soon(self._gossip)

    def _lost_replicas(self, fit: frozenset[str]) -> frozenset[str]:
        """Return the replicas that have been unfit for `streaming.repair_after_s`, and set a timer for the next one."""
        now, after_s = self._loop.time(), self.settings.repair_after_s
        listed = (
            set().union(*{replica.metadata.copies for replica in self._driver.replicas.values()})
            if self._driver
            else set()
        )
        self._unfit_since = {replica: self._unfit_since.get(replica, now) for replica in listed - fit}
        if self._repair_timer is not None:
            self._repair_timer.cancel()
        if coming := [since + after_s for since in self._unfit_since.values() if since + after_s > now]:
            self._repair_timer = self._loop.call_at(min(coming) + _POLL_S, self._refresh_health)
        return frozenset(replica for replica, since in self._unfit_since.items() if since + after_s <= now)

    def _is_trusted(self, node: str) -> bool:
        """Return whether a member may store replicas and pass metadata on, because it may write all metadata anyway."""
        allows = self.kernel.allows
        return allows is None or allows(node, "write", self._prefix + ">")

    # -- messages

    def _send(self, node: str, message: msgspec.Struct) -> None:
        """Send a message on the events channel, in chunks if it is too large. It may be lost."""
        self._messages_sent += 1
        if node == self._node:
            self._loop.call_soon(self._on_message, node, message)
            return
        encoded = _encode(message)
        # The envelope has no id, deadline or meta. `send_exempt` needs no credit, and never waits.
        envelope = Envelope(_CORE, self._protocol, 0, 0, None, msgspec.Raw(encoded))
        try:
            self.kernel.data.links.link(node, Channel.EVENTS).send_exempt(envelope)
        except Unreachable:
            pass  # the sender of each request retries it
        except OversizedEnvelope as oversized:
            try:
                for chunk in split_message(self._boot + self._messages_sent, encoded):
                    self._send(node, chunk)
            except ValueError as error:
                hint = f"store smaller events; the link takes {oversized.limit} bytes at once"
                if len(encoded) > self.kernel.settings.data.body_bytes_max:
                    hint += ", so you can also raise data.body_bytes_max on every node"
                self._dropped.report(node, BadRequest(str(error), hint=hint))

    def _on_envelope(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        if origin.is_client:
            return
        try:
            message = decode(stored_body(envelope.body).copy(), self.MESSAGES)
            if isinstance(message, LogMessageChunk) and (whole := self._chunks.add(origin.peer, message)):
                message = decode(msgspec.Raw(whole), self.MESSAGES)
        except BadRequest as error:
            self._dropped.report(origin.peer, error)
        else:
            self._on_message(origin.peer, message)

    def _on_message(self, sender: str, message: msgspec.Struct) -> None:
        driver = self._driver
        if isinstance(message, LeaderReply):
            # Number 0 is the reply to the watchdog's ping.
            if message.number:
                self._requests.on_reply(sender, message.number, message.body, message.error)
            else:
                self.watchdog.on_reply(sender)
        elif isinstance(message, LeaderRequest) and message.request == CHECK_LEADER:
            self.watchdog.check_replicas(message.stream)
        elif isinstance(message, LeaderRequest) and message.request == RENEW:
            with contextlib.suppress(ValueError):
                missing = self._long_polls.renew(sender, msgspec.msgpack.decode(message.body, type=list[int]))
                self._send(sender, LeaderReply(message.number, msgspec.Raw(_encode(missing))))
        elif isinstance(message, LeaderRequest) and message.request == "backup":
            if (sender, message.number) not in self._backup_requests:
                self._backup_requests.add((sender, message.number))
                self._spawn(self._handle_backup(sender, message))
        elif isinstance(message, LeaderRequest):
            self._on_request(sender, message)
        elif driver is None or not isinstance(message, ReplicaMessage):
            return
        elif node_of(message.sender) == sender and self._is_trusted(sender):
            if isinstance(message, Replicate | SealLog) and message.row is not None:
                self.catalog.learn([message.row])
            self._on_replica_message(driver, message)

    async def _handle_backup(self, sender: str, request: LeaderRequest) -> None:
        try:
            if not self._is_trusted(sender):
                raise Denied(f"node {sender} may not write {self._prefix}>", hint="lead the backup from another node")
            self._backup_server = self._backup_server or resolve(self.BACKUP_SERVER)()
            result = await self._backup_server.handle_request(self._driver, request.stream, request.body)
        except Error as error:
            self._send(sender, LeaderReply(request.number, NIL, to_wire(error, node=self._node)))
        else:
            self._send(sender, LeaderReply(request.number, msgspec.Raw(_encode(result))))
        finally:
            self._backup_requests.discard((sender, request.number))

    def _on_replica_message(self, driver: ReplicaDriver[LeaderT], message: ReplicaMessage) -> None:
        driver.on_message(message)
