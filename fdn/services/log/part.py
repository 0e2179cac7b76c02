"""The base class of the parts that run replicated logs in a node.

Streams and partitions each derive a part from it, with their own file, metadata records and protocol. `LogsPart` opens
the store, gossips its state, and connects it to three components:

- `CatalogFollower` keeps the catalog current.
- `StoreHealthTracker` derives the health of all stores from the members' gossip.
- `LogMessenger` carries the protocol's messages.

The *catalog* is this node's cache of all logs' metadata records ("rows" on the wire). A *declaration* creates, updates
or deletes a log, and raises the catalog's *serial*. A replica is named `NODE_ID/STORE_ID`, and is *fit* if it can take
work.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.errors import Corrupt, DeadlineExceeded, Denied, Error, Unreachable, to_wire
from fdn.parts import PartOf, resolve
from fdn.runtime.membership.disks import has_disk, outranked_members
from fdn.runtime.membership.view import View
from fdn.runtime.parts.hand_over import PendingMove, StopSafety
from fdn.runtime.parts.part import Part
from fdn.scopes.background import TaskSet, cancel
from fdn.services.log.catalog import LogCatalog
from fdn.services.log.catalog_follower import CatalogFollower
from fdn.services.log.disk import StoreFault, StreamDisk
from fdn.services.log.hand_over import pending_moves, safety_of_stop
from fdn.services.log.leader_requests import LeaderRequests
from fdn.services.log.long_polls import RENEW, LeaderLongPolls
from fdn.services.log.messages import (
    LeaderReply,
    LeaderRequest,
    ReplicaMessage,
    Replicate,
    SealLog,
)
from fdn.services.log.messenger import LogMessenger
from fdn.services.log.peer_watchdog import CHECK_LEADER, LogPeerWatchdog
from fdn.services.log.placement import ReplicaHealth, with_current_names
from fdn.services.log.problems import describe_outage, store_fault
from fdn.services.log.records import LogMetadata, node_of
from fdn.services.log.replica_driver import LeaderT, ReplicaDriver
from fdn.services.log.replication import LogReplica
from fdn.services.log.settings import StreamingSettings
from fdn.services.log.store import StreamStore
from fdn.services.log.store_health import StoreHealthTracker, StoreRecord, serving_nodes
from fdn.transports.wire.envelope import NIL

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("LogsPart",)

_log = logging.getLogger(__name__)
_LARGE_CLUSTER_MEMBERS: Final = 32  # members; a cluster with more counts as large
_POLL_S: Final = 0.02
_WAIT_S_MAX: Final = 2.0  # for a declaration, and between two polls
_encode = msgspec.msgpack.Encoder().encode


class LogsPart(Part, Generic[LeaderT]):
    """Connects a catalog and this node's replicas, on the user's loop. `LeaderT` is the class of a log's leader.

    The part takes no message and gossips nothing until `_begin` has ended. After `close`, its requests fail. In
    between, its store is in one of three states:

    | store | `_disk` | `_driver` | the node |
    |---|---|---|---|
    | none | None | None | only sends requests to the leaders |
    | failed to open | set | None | sends requests, and reports `_open_failure` until its next start |
    | open | set | set | also holds replicas, and may lead |

    Each change of the store or the catalog calls `_gossip`. That, each new view and each timer lead to `on_view`, the
    only place where `health`, `faults` and `is_behind` change.

    Attributes:
        NOUN: What messages call one log. It also names the protocol, the metadata and the request for the catalog.
        MESSAGES: Decodes the protocol's messages.
        BACKUP_SERVER: The subclass of `LogBackupServer`, as `module:Class`.
        is_behind: Whether a member or consensus may know a newer declaration.
        health: The state of the members' stores.
        faults: The `StoreFault` of each member that has one, by node id.
        watchdog: Detects the members that reply to no message of the protocol.
    """

    NOUN: ClassVar[str]
    BACKUP_SERVER: ClassVar[str]
    MESSAGES: ClassVar["msgspec.msgpack.Decoder[Any]"]

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self.settings: StreamingSettings = kernel.settings.parts.get("streaming") or StreamingSettings()
        self.is_behind = False
        self.health = ReplicaHealth()
        self.faults: dict[str, int] = {}
        self._loop = kernel.loop
        self._node = kernel.identity.node
        self._is_started = self._is_closed = False
        self._tasks = TaskSet(f"fdn-{self.NOUN}s")
        self._spawn = self._tasks.spawn

        # The store.
        self._disk: StreamDisk | None = None
        self._driver: ReplicaDriver[LeaderT] | None = None
        self._open_failure = ""

        # Messages.
        self._messenger = LogMessenger(kernel, self.NOUN, self.MESSAGES, self._on_message)
        self._send = self._messenger.send
        self._long_polls = LeaderLongPolls(self._loop)
        self._backup_server: Any = None
        # the sender and the number of each backup request in progress, so that a retry does not run beside it
        self._backup_requests: set[tuple[str, int]] = set()

        # The catalog.
        self._prefix = f"fdn.{declared.rows}/"
        rows = MetadataStore(self._request_store, timeout_s=kernel.settings.calls.timeout_s)
        self.catalog = LogCatalog(rows, self._on_metadata, self._on_serial, self._prefix)
        self._follower = CatalogFollower(
            kernel,
            self.catalog,
            self._messenger.protocol,
            spawn=self._spawn,
            is_new_cluster=self._is_new_cluster,
            on_planned=self.route,
            on_changed=self._refresh_health,
            on_reloaded=self._on_catalog_reloaded,
        )
        self._catch_up = self._follower.catch_up
        self._serial_changed = asyncio.Event()

        # Gossip and health. Only a subclass changes the plan; see `StoreRecord`.
        self._gossiped_serial = 0
        self._plan_digest = 0
        self._plan: dict[str, tuple[str, ...]] = {}
        self._health_tracker = StoreHealthTracker(
            self._loop, self.settings, self.is_large_cluster, self._refresh_health, self._gossip
        )
        self.watchdog = LogPeerWatchdog(
            self._loop,
            self._node,
            self.settings.silent_after_s,
            self.catalog.metadata,
            self._send,
            self._refresh_health,
        )
        self.watchdog.round_trip_s = kernel.control.round_trip_s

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

    @property
    def is_slow(self) -> bool:
        """Whether this node's writes take far longer than those of the other replicas."""
        return self._health_tracker.is_slow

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
        self.kernel.data.protocols[self._messenger.protocol] = self._messenger.on_envelope
        self._is_started = True
        self._spawn(self._follow_catalog())

    async def _await_serial(self, serial: int) -> str:
        """Wait briefly for the declaration `serial`. Return this node's replica name if it can take a replica, or "".

        The wait ends after `_WAIT_S_MAX`, even if the catalog is still behind.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_S_MAX):
                while self.catalog.serial < serial:
                    await self._serial_changed.wait()
        if self._driver is None or self._driver.me in self.health.outranked:
            return ""
        return self._driver.me if self._driver.me in self.health.fit or self.is_slow else ""

    def _stopped_error(self) -> Unreachable:
        text = f"this node stopped before the {self.NOUN} answered"
        return Unreachable(text, hint="use another node", maybe_carried_out=True)

    # -- for the host and for other parts

    async def hand_over(self) -> Sequence[PendingMove]:
        moves = await pending_moves(self)
        if moves or self._driver is None or not self.kernel.view().has_leader:
            return moves
        # A declaration may list this replica although no member gossips it, because its author got no reply.
        if not await self._follower.has_read_catalog():
            return [PendingMove(f"the copies of new {self.NOUN}s", "consensus does not answer")]
        return await pending_moves(self)

    def is_safe_to_stop(self) -> StopSafety:
        return safety_of_stop(self)

    def skip_grace_period(self, node: str) -> None:
        """Skip the wait of `streaming.repair_after_s` for the replicas on a node that are unfit now."""
        self._health_tracker.skip_grace_period(node)
        self._refresh_health()

    async def close(self) -> None:
        self._is_closed = True
        self._requests.close(self._stopped_error)
        self.watchdog.close()
        self._health_tracker.close()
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
        return f"{self._messenger.boot:x}-{self._requests.next_number():x}"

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
        self._follower.has_unchecked_metadata = bool(records)
        effects = self._send, self.catalog.propose, self._spawn, self.name_of, self.send_to_leader
        driver = self._driver = ReplicaDriver(disk, self.kernel.wall, self._create_leader, *effects)
        driver.on_leading = self._on_leading
        driver.is_time_confirmed = lambda: self.kernel.clock.is_confirmed
        driver.on_trust_changed, driver.on_unanswered = self._gossip, self.watchdog.check_replicas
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
            await asyncio.sleep(min(max(_POLL_S, (self._loop.time() - began) / 4), _WAIT_S_MAX))

    async def _request_store(self, request: str, payload: Any) -> Any:
        return await self.kernel.host.run(self.kernel.consensus.request_store(request, payload))

    async def _follow_catalog(self) -> None:
        await self._until_ready()
        self._spawn(self.catalog.propose_forever())
        await self._follower.run()

    def _on_catalog_reloaded(self) -> None:
        if self._driver is not None and not self._driver.has_current_metadata:
            self._driver.on_current_metadata()

    def _on_metadata(self, former: LogMetadata, metadata: LogMetadata) -> None:
        self.route(metadata.name)
        self._follower.has_logs.set()
        if self._driver is not None:
            if metadata.leader == self._driver.me:
                self._write_journal(former, metadata)
            metadata = with_current_names(metadata, [self._driver.me])
            self._driver.on_metadata(former, metadata)
            # The grace period of a newly listed replica that is not fit must begin.
            if self._driver.me in metadata.all_replicas:
                assessed = self.health.fit.union(self._health_tracker.unfit)
                if not assessed.issuperset(metadata.copies):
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

    def _record(self) -> StoreRecord:
        driver = self._driver
        store, is_full = (driver.me.partition("/")[2], bool(driver.disk.problem)) if driver else ("", False)
        stores = self.settings.stores and not self.kernel.settings.stateless and not self.is_slow
        return StoreRecord(
            serial=self.catalog.serial,
            store=store,
            is_full=is_full,
            stores=stores,
            planned=self._plan_digest,
            fault=store_fault(self._disk, driver),
            peak=driver.disk.latency.peak if driver else 0,
            plan=self._plan,
        )

    def disk_processes(self) -> set[tuple[str, int]]:
        """Return the running members that may have a store. A list of stores is outdated when they change."""
        return {
            (it.node, it.generation)
            for it in self.kernel.view().members.values()
            if it.status == "alive" and has_disk(it)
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
                record = msgspec.structs.replace(record, serial=self._gossiped_serial)
            self._gossiped_serial = record.serial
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

    def _decoded(self, records: dict[str, bytes], view: View) -> Iterator[tuple[str, StoreRecord]]:
        for node, data in records.items():
            with contextlib.suppress(ValueError):
                if node in view.members and self._is_trusted(node):
                    yield node, msgspec.msgpack.decode(data, type=StoreRecord)

    def _refresh_health(self) -> None:
        """Recompute the health of the stores from the current membership view."""
        if not self._is_closed:
            self.on_view(self.kernel.view())

    def skip(self, seconds: float) -> None:
        async def sweep(driver: ReplicaDriver[LeaderT], names: list[str]) -> None:
            with contextlib.suppress(Error):  # the logs stay due
                await driver.sweep(names)

        if seconds and self._driver is not None and (due := self._driver.due_sweeps()):
            self._spawn(sweep(self._driver, due))

    def on_view(self, view: View) -> None:
        """Derive the stores' health from the members' gossip, and start a catch-up if the catalog is behind."""
        self._messenger.on_view(view)
        records = dict(self._decoded({**self.records(view), self._node: _encode(self._record())}, view))
        serving = serving_nodes(records, view)
        self.watchdog.retain(serving)
        serving -= self.watchdog.unresponsive
        self.faults = {
            node: record.fault or StoreFault.FULL for node, record in records.items() if record.fault or record.is_full
        }
        self._follower.on_gossip({node: record for node, record in records.items() if node != self._node})
        if self.is_behind != self._follower.is_behind(view):
            self.is_behind = not self.is_behind
            self._on_behind()
        self._follower.catch_up_if_behind()
        health = self._health_tracker.derive(records, serving, view, self._driver)
        outranked = outranked_members(view.members)
        health = msgspec.structs.replace(
            health, outranked=frozenset(it for it in health.up if node_of(it) in outranked)
        )
        if (health := self._adjust_health(health, view)) != self.health:
            self.health = health
            if self._driver is not None:
                self._driver.on_health(health)

    def _is_trusted(self, node: str) -> bool:
        """Return whether a member may store replicas and pass metadata on, because it may write all metadata anyway."""
        allows = self.kernel.allows
        return allows is None or allows(node, "write", self._prefix + ">")

    # -- messages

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
