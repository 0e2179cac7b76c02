"""Partitions as a part of a node. It loads on every member of a cluster that has tasks or actors.

A *partition* is one of a fixed number of replicated logs, each with a table of rows. A *tenant* is a part that stores
its rows there, as tasks and actors do. It runs on each partition's leader. This part sends requests to the tenants on
the leaders, and hosts the tenants of the partitions that this node leads. `LogsPart` provides the catalog, the
replication and the health of the stores.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

import msgspec

from fdn.errors import (
    BadRequest,
    Corrupt,
    Error,
    NotFound,
    NotLeader,
    Overloaded,
    Unreachable,
    to_wire,
)
from fdn.parts import PartOf
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.membership.view import View
from fdn.services.log.disk import damage_for_caller
from fdn.services.log.leader_requests import LeaderRequests
from fdn.services.log.messages import LeaderReply, LeaderRequest, ReplicaMessage
from fdn.services.log.part import LogsPart
from fdn.services.log.placement import ReplicaHealth
from fdn.services.log.problems import describe_degradation, describe_outage, slow_store_problems, store_problems
from fdn.services.log.records import LogMetadata, node_of
from fdn.services.log.replica_driver import ReplicaDriver
from fdn.services.log.replication import LogReplica
from fdn.services.partitions.controller import PartitionController
from fdn.services.partitions.messages import (
    MessageBatcher,
    PartitionMessage,
    ReadRowPage,
    TenantReplies,
    TenantRequest,
    TenantRequests,
)
from fdn.services.partitions.partition_leader import WRITE_BYTES_MAX, PartitionLeader
from fdn.services.partitions.placement import adjusted_health, is_volatile
from fdn.services.partitions.problems import replica_problems, tenant_problems
from fdn.services.partitions.read_watchdog import PartitionReadWatchdog, stuck_problems
from fdn.services.partitions.requests import (
    NAMES,
    AwaitPartitions,
    CreatePartitions,
    ListPartitions,
    PartitionInfo,
    ReadPartitionCatalog,
    RecoverPartitions,
)
from fdn.services.partitions.settings import PartitionSettings
from fdn.services.partitions.snapshots import RowPageReceiver
from fdn.services.partitions.store import FILE, PartitionStore
from fdn.services.partitions.tenant import PARTITIONS, Table, Tenant
from fdn.services.partitions.tenant_host import TenantHost
from fdn.settings import Settings
from fdn.transports.wire.envelope import NIL
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("PartitionStats", "PartitionsPart")

_INFO_S: Final = 3.0
_GONE: Final = ("dead", "left")
_WINDOW_BYTES: Final = 8 * 1024 * 1024  # of unanswered requests for one partition; further requests wait


@dataclass(frozen=True, slots=True)
class PartitionStats:
    """The partitions of one node."""

    copies: int  # partitions of which this node has a replica
    led: int  # partitions that this node leads
    waiting: int  # this node's requests to which no leader has replied yet
    messages: int  # protocol messages sent since the start
    syncs: int  # write transactions since the start
    disk_bytes: int  # size of the store
    pages: int  # pages of snapshots received since the start


class PartitionsPart(LogsPart[PartitionLeader]):
    """Connects the tenants, their requests and the partitions' logs, on the user's loop.

    Attributes:
        own_settings: The section `partitions`. `settings` is the section `streaming`.
        on_leader: Callbacks that get the number of a partition that has a new leader or epoch.
        is_created: Whether this node knows the metadata of every partition.
        leaders: The node id of each partition's leader, or an empty string.
    """

    NOUN = "partition"
    BACKUP_SERVER = "fdn.services.partitions.backup:PartitionBackupServer"
    MESSAGES = msgspec.msgpack.Decoder(PartitionMessage)

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self.own_settings: PartitionSettings = kernel.settings.section(declared.name)
        self.on_leader: list[Callable[[int], None]] = []
        self.is_created = False
        self.leaders = [""] * PARTITIONS
        # `_tenant_requests` retries the requests for tenants, and sends them through this batcher.
        self._batcher: MessageBatcher[TenantRequest] = MessageBatcher(
            self._loop, lambda node, requests: self._send_batch(node, TenantRequests(requests))
        )
        timeout_error = functools.partial(self._timeout_error, hint="see `fdn partition ls` and `fdn problems`")
        self._tenant_requests = LeaderRequests(
            self._loop,
            kernel.rng,
            self.leader_of,
            self._enqueue_request,
            self.watchdog.suspect,
            timeout_error,
            self._send,
            _WINDOW_BYTES,
        )
        self._tenant_requests.is_starved = self._should_throttle
        # true until the other members have had the time to dial this node after its start
        self._is_new = True
        self._host = TenantHost(
            self._loop,
            self._node,
            self.settings,
            self._load_tenant,
            self._send_batch,
            self._send_tenant_request,
            self._spawn,
            self._long_polls,
        )
        self._controller = PartitionController(self)
        self._creating: asyncio.Task[None] | None = None
        # Without a data directory, the store is never opened.
        self._store = PartitionStore(Path(kernel.settings.data_dir, FILE), self._node, self.own_settings.log_bytes)
        self._snapshots = RowPageReceiver(self._store, self.send_to_leader, self._spawn)

    async def start(self) -> None:
        stores = self.kernel.settings.data_dir and self._may_store(self._store.path)
        await self._begin(self._store if stores else None)
        self._gossip()
        self._spawn(self._controller.run())
        self._spawn(self._await_members())
        if self._driver is not None:
            is_reading = self._store.reading.locked
            watch = PartitionReadWatchdog(
                self._loop, self.settings.hang_after_s, is_reading, self._gossip_stuck, self._gossip
            )
            self.kernel.control.watch_stalls(watch.on_stall)

    async def close(self) -> None:
        self._tenant_requests.close(self._stopped_error)
        await super().close()

    def problems(self) -> Iterator[Problem]:
        if self._disk is not None:
            yield from store_problems(self.kernel.identity.name, self._disk, self._driver, self._open_failure)
            yield from slow_store_problems(self, self._disk)
        yield from stuck_problems(map(self.name_of, self.stuck_nodes(self.kernel.view())))
        yield from replica_problems(self)
        yield from tenant_problems(self._host.hosted.values())

    def stats(self) -> PartitionStats:
        driver = self._driver
        held = (len(driver.replicas), len(driver.leaders)) if driver else (0, 0)
        disk = (driver.disk.syncs, driver.disk.used_bytes) if driver else (0, 0)
        return PartitionStats(
            *held, len(self._tenant_requests), self._messenger.sent_count, *disk, self._snapshots.pages
        )

    # -- for tenants

    async def exists(self) -> bool:
        """Return whether the cluster has partitions. This creates nothing.

        Raises:
            Unreachable: This node knows of none, and reaches no majority of the voters.
        """
        # A `wanted_serial` above 0 means that a member has gossiped a declaration of the partitions.
        return await self._follower.find(
            lambda: self.is_created or self._catch_up.wanted_serial > 0, "tasks and actors"
        )

    async def request_tenant(
        self, partition: int, tenant: str, request: bytes, *, timeout: float | None = None, is_long_poll: bool = False
    ) -> bytes:
        """Send a request to a tenant on a partition's leader, and return the reply.

        The first use creates the partitions.

        The request is retried after a failover or a lost reply. So it must name the state that it wants, or carry a
        request id for `Table.reply_cache`. With `is_long_poll` it is a long poll, and `timeout` runs only while no
        leader confirms it.

        Raises:
            DeadlineExceeded: No leader replied within `timeout`, whose default is `calls.timeout_s`.
            ConfigError: No member has a `data_dir`.
            Error: The tenant has raised it.
        """
        if self._is_closed:
            raise self._stopped_error()
        if not self.is_created and (self._creating is None or self._creating.done()):
            self._creating = self._spawn(self._create())
        timeout_s = self.kernel.settings.calls.timeout_s if timeout is None else timeout
        return await self._send_tenant_request(partition, tenant, request, timeout_s, is_long_poll)

    def refuse_requests(self, error: Callable[[], Error]) -> None:
        """Fail the requests that wait for the creation of the partitions."""
        for name in NAMES:
            self._tenant_requests.fail(name, error)

    def _send_tenant_request(
        self, partition: int, tenant: str, request: bytes | list[bytes], timeout_s: float, is_long_poll: bool = False
    ) -> Coroutine[Any, Any, bytes]:
        size = sum(map(len, request)) if isinstance(request, list) else len(request)
        if size > WRITE_BYTES_MAX:
            text = f"a request of {size} bytes exceeds the limit of {WRITE_BYTES_MAX}"
            raise BadRequest(text, hint="send less at once")
        if len(self._tenant_requests) >= self.settings.requests_max:
            text = f"this node waits for streaming.requests_max={self.settings.requests_max} answers of partitions"
            raise Overloaded(text, hint="send less at once")
        # The epoch is 0 here, because `_enqueue_request` sets it at each attempt.
        message = TenantRequest(self._tenant_requests.next_number(), partition, 0, tenant, request, is_long_poll)
        return self._tenant_requests.send_request(NAMES[partition], message, size, timeout_s)

    def _enqueue_request(self, node: str, message: TenantRequest, size: int) -> None:
        message.epoch = self.catalog.metadata(NAMES[message.partition]).epoch
        self._batcher.add(node, message, size)

    def leader_of(self, name: int | str) -> str:
        """Return the node id of a partition's leader, or an empty string."""
        return super().leader_of(str(name))

    def local_tenants(self, tenant: str) -> dict[int, Tenant]:
        """Return a tenant's objects on this node, by partition."""
        return {number: it.tenants[tenant] for number, it in self._host.hosted.items() if tenant in it.tenants}

    # -- for `PartitionController` and the problem reports

    @property
    def store(self) -> str:
        """The name of this node's replicas; empty without a store."""
        return self._driver.me if self._driver else ""

    def all_metadata(self) -> list[LogMetadata]:
        """Return the metadata record of each partition."""
        return [self.catalog.metadata(name) for name in NAMES]

    def leaderships(self) -> list[PartitionLeader]:
        """Return the partitions that this node leads and that are ready."""
        return [it.leader for it in self._host.hosted.values()]

    def dead_nodes(self) -> set[str]:
        """Return the ids of the members that have died or left."""
        return {node for node, member in self.kernel.view().members.items() if member.status in _GONE}

    def timeout_reason(self, name: str) -> str:
        if not self.is_created:
            return f"the partitions do not exist yet: {self._controller.obstacle}"
        return super().timeout_reason(name)

    # -- requests

    @responds_to(ListPartitions)
    async def _list(self, request: ListPartitions) -> list[PartitionInfo]:
        if await self.exists() and not self.is_created:
            await self._await_serial(self._catch_up.wanted_serial)
        return await asyncio.gather(*(self._info(metadata.name) for metadata in self.all_metadata() if metadata.uid))

    @responds_to(RecoverPartitions)
    async def _recover(self, request: RecoverPartitions) -> list[PartitionInfo]:
        before = self.all_metadata()
        await self._controller.recover(request.empty)
        if before != self.all_metadata():
            text = "the partitions were recovered"
            self.kernel.journal.write(self.NOUN, "partitions", text, key=str(self.catalog.serial))
        return await self._list(ListPartitions())

    @responds_to(CreatePartitions)
    async def _on_create_request(self, request: CreatePartitions) -> None:
        if not self.is_created:
            await self._controller.create_once()

    @responds_to(AwaitPartitions)
    async def _await_partitions(self, request: AwaitPartitions) -> str:
        self._follower.has_logs.set()
        return await self._await_serial(request.serial)

    @responds_to(ReadPartitionCatalog)
    async def _read_catalog_page(
        self, request: ReadPartitionCatalog
    ) -> tuple[int, list[LogMetadata], dict[str, tuple[str, ...]]]:
        # The empty map is the planned logs, which only streams have.
        return self._catch_up.page(request.after, {})

    async def _info(self, name: str) -> PartitionInfo:
        try:
            behind, problem = (await self.send_to_leader(name, "info", None, timeout_s=_INFO_S))["behind"], ""
        except Error:
            behind, problem = {}, self.timeout_reason(name)
        metadata = self.catalog.metadata(name)
        storage = "memory" if any(map(is_volatile, metadata.copies)) else "disk"
        holders, problem = (
            sorted(map(self.name_of, metadata.copies)),
            problem or describe_outage(self, metadata) or describe_degradation(self, metadata),
        )
        return PartitionInfo(
            int(name), self.name_of(metadata.leader), holders, metadata.epoch, storage, behind, problem
        )

    # -- the logs

    async def _create(self) -> None:
        await self._until_ready()
        self._follower.has_logs.set()
        await self._controller.create(lambda: len(self._tenant_requests) > 0)

    async def _load_tenant(self, name: str) -> Callable[[Table], Tenant]:
        """Load the part `name`, and return its method `lead`, which creates the tenant's object for a partition."""
        part = await self.kernel.load(name) if name in self.kernel.parts.declared else None
        lead: Callable[[Table], Tenant] | None = getattr(part, "lead", None)
        if lead is None:
            raise Unreachable(f"the leader {self.kernel.identity.name} has no part {name[:100]!r}", hint="upgrade it")
        return lead

    def _create_leader(
        self, replica: LogReplica, loaded: Any, driver: ReplicaDriver[PartitionLeader]
    ) -> PartitionLeader:
        def fail(error: Exception) -> NoReturn:
            try:
                driver.disk.fail(error)
            except Corrupt as damage:
                raise damage_for_caller(damage, replica.metadata) from error

        stored = self._store.reader(replica.metadata.uid, fail)
        return PartitionLeader(
            replica, loaded, stored, self.settings.pending_bytes_max, self.kernel.wall, driver.schedule_tick
        )

    def _on_leading(self, leader: PartitionLeader) -> None:
        if not leader.replica.metadata.restoring:
            self._host.on_leading(leader)
        self._controller.changed.set()

    def _on_metadata(self, former: LogMetadata, metadata: LogMetadata) -> None:
        if metadata.name not in NAMES:
            return
        super()._on_metadata(former, metadata)
        self.leaders[int(metadata.name)] = self.leader_of(metadata.name)
        self.is_created = all(it.uid for it in self.all_metadata())
        if (metadata.uid, metadata.epoch, metadata.leader) != (former.uid, former.epoch, former.leader):
            self._tenant_requests.on_leader(metadata.name)
            if metadata.leader and node_of(metadata.leader) != self._node:
                self._host.on_other_leader(int(metadata.name), metadata.epoch)
            for callback in self.on_leader if metadata.leader else ():
                self._loop.call_soon(callback, int(metadata.name))
        if metadata.copies != former.copies:
            self._loop.call_soon(self._refresh_health)
        self._controller.changed.set()

    def _is_new_cluster(self, view: View) -> bool:
        # `lacks_leader` means that consensus may exist without a leader. `is_uninformed` also holds while this node is
        # cut off.
        gate = self.kernel.events.gate
        # `founds` marks a member that may bootstrap consensus.
        may_have_missed = gate.lacks_leader if any(it.founds for it in view.raft_statuses()) else gate.is_uninformed
        return _shows_new_cluster(view, self.kernel.settings) and not may_have_missed

    def _adjust_health(self, health: ReplicaHealth, view: View) -> ReplicaHealth:
        return adjusted_health(health, self.all_metadata(), self.dead_nodes())

    def on_view(self, view: View) -> None:
        super().on_view(view)
        # While the disk has a problem, the store keeps no folded batches, which frees space.
        self._store.log_bytes = 0 if self._disk and self._disk.problem else self.own_settings.log_bytes
        self._notify_members(view)
        self._controller.changed.set()

    def _notify_members(self, view: View) -> None:
        generations = {node: it.generation for node, it in view.members.items() if it.status not in _GONE}
        self._host.on_members(generations, frozenset(view.members) if self._is_new else None)

    async def _await_members(self) -> None:
        """Give the members that have outlived this node's former process the time to dial it again."""
        kernel = self.kernel
        await asyncio.sleep(kernel.started_at + 2 * kernel.settings.links.redial_max_s - self._loop.time())
        self._is_new = False
        self._notify_members(kernel.view())

    # -- messages

    def _send_batch(self, node: str, message: TenantRequests | TenantReplies) -> None:
        """Send a batched message. One for this node is handled at once: the batcher has already deferred it."""
        (self._on_message if node == self._node else self._send)(node, message)

    def _on_message(self, sender: str, message: msgspec.Struct) -> None:
        if isinstance(message, TenantRequests):
            for tenant_request in message.asks:
                self._host.on_request(sender, tenant_request)
        elif isinstance(message, TenantReplies):
            for number, result in message.answers:
                # A result is the reply's bytes, or an error as a dict.
                self._tenant_requests.on_reply(sender, number, result, result if isinstance(result, dict) else None)
        else:
            if isinstance(message, LeaderReply):  # it may be the reply to a renewal
                self._tenant_requests.on_reply(sender, message.number, message.body, message.error)
            super()._on_message(sender, message)

    def _on_replica_message(self, driver: ReplicaDriver[PartitionLeader], message: ReplicaMessage) -> None:
        self._snapshots.on_message(driver, message)

    def _on_request(self, sender: str, request: LeaderRequest) -> None:
        self._spawn(self._reply(sender, request))

    async def _reply(self, sender: str, request: LeaderRequest) -> None:
        with contextlib.suppress(msgspec.DecodeError):
            try:
                body = msgspec.Raw(msgspec.msgpack.encode(await self._handle_leader_request(sender, request)))
            except Error as error:
                self._send(sender, LeaderReply(request.number, NIL, to_wire(error, node=self._node)))
            else:
                self._send(sender, LeaderReply(request.number, body))

    async def _handle_leader_request(self, sender: str, request: LeaderRequest) -> Any:
        """Handle the leader requests `info`, `fingerprint` and `page`.

        The leader need not be ready, because its first commit may need a follower that is still fetching pages.
        """
        driver = self._driver
        if driver is None or (leader := driver.leaders.get(request.stream)) is None:
            raise NotLeader(f"this node does not lead partition {request.stream}")
        uid, run = leader.replica.metadata.uid, driver.disk.run
        if request.request == "info":
            return {"behind": {self.name_of(replica): count for replica, count in leader.replica.behind().items()}}
        if request.request == "fingerprint" and self._is_trusted(sender):
            return await run(self._store.fingerprint, uid, msgspec.msgpack.decode(request.body, type=int))
        if request.request == "page" and self._is_trusted(sender):
            wanted = msgspec.msgpack.decode(request.body, type=ReadRowPage)
            rows = await run(self._store.page, uid, wanted.start)
            if (wanted.uid, wanted.epoch) == (uid, leader.epoch) and not leader.ended:
                return rows
            raise Unreachable(f"partition {request.stream} has a new leader")
        raise NotFound(f"the leader of partition {request.stream} has no request {request.request[:100]!r}")


def _shows_new_cluster(view: View, settings: Settings) -> bool:
    """Return whether the members show a new cluster, in which a node without consensus may report no partitions.

    After the bootstrap, only a majority of the voters can distinguish "none exist" from "not learned yet".
    """
    living = view.raft_statuses()
    if view.is_bootstrapped or settings.expect or any(it.expect for it in living):
        return False
    if any(it.reachable and it.raft_status is None for it in view.members.values()):  # its record has not arrived yet
        return False
    has_seeds = bool(settings.join or settings.discovery.looks)
    return not has_seeds or len(living) > 1 or any(it.founds for it in living)
