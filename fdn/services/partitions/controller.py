"""The partitions' controller: it creates them, balances their leaders, and recovers those without a majority.

Every node with the partitions part runs one, and each change is a compare-and-swap of the partitions' metadata. To
balance, the busiest leader names an `heir` for one partition, and seals that log once the heir has caught up.
"""

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

from fdn.errors import ConfigError, Denied, Error, NoQuorum
from fdn.runtime.membership.disks import no_disk_error, sees_disk
from fdn.services.log.placement import REPLICAS_DEFAULT, with_survivors
from fdn.services.log.records import LogMetadata
from fdn.services.partitions.partition_leader import PartitionLeader
from fdn.services.partitions.placement import (
    has_lost_volatile_majority,
    initial_metadata,
    is_volatile,
    next_leader_transfer,
)
from fdn.services.partitions.requests import NAMES, AwaitPartitions, CreatePartitions
from fdn.values.backoff import Backoff
from fdn.values.entropy import random_bytes

if TYPE_CHECKING:
    from fdn.services.partitions.part import PartitionsPart

__all__ = ("PartitionController",)

_log = logging.getLogger(__name__)
_METADATA_KEYS: Final = "fdn.partitions/>"
_REQUEST_TIMEOUT_S: Final = 3.0
_BACKOFF: Final = Backoff(0.25, 8.0)
_STEP_S: Final = 0.5  # between two checks of the leaders, while they are unbalanced
_HOLD_S: Final = 1.0  # the longest pause of a partition's writes during a leader transfer
_POLL_S: Final = 0.01
_BEHIND_MAX: Final = 64  # batches that the next leader may lack when the pause begins
_no_disk_error = functools.partial(no_disk_error, "tasks, workflows, actors or supervision trees")


class PartitionController:
    """The administrative side of one node's partitions part.

    Attributes:
        obstacle: Why the partitions do not exist yet.
        changed: Set this event when metadata, members or their health have changed.
    """

    def __init__(self, part: "PartitionsPart") -> None:
        self._part = part
        self._catalog = part.catalog
        self._loop = part.kernel.loop
        # the loop time since which each store has been able to take work
        self._fit_since: dict[str, float] = {}
        self._create_lock = asyncio.Lock()  # serializes the attempts to create the partitions
        self.obstacle = "consensus has not answered"
        self.changed = asyncio.Event()

    async def create(self, is_wanted: Callable[[], bool]) -> None:
        """Try to create the partitions, as long as they are missing and wanted."""
        backoff_s = _BACKOFF.first_s
        while not self._part.is_created and is_wanted():
            try:
                try:
                    await self.create_once(may_delegate=True)
                except Denied:
                    await self._delegate()
            except ConfigError:
                self._part.refuse_requests(_no_disk_error)
                return
            except Error as error:
                self.obstacle = str(error)
            if not self._part.is_created:
                await asyncio.sleep(backoff_s)
                backoff_s = _BACKOFF.after(backoff_s) if self._part.is_large_cluster() else _BACKOFF.first_s

    async def create_once(self, *, may_delegate: bool = False) -> None:
        """Create the partitions, unless they exist.

        Raises:
            ConfigError: No member has a disk.
        """
        async with self._create_lock:
            if not self._part.is_created:
                await self._catalog.read_all()
            if self._part.is_created:
                return
            # Consensus has replied, so no voter with a disk is merely out of reach.
            if not sees_disk(self._part.kernel.view().members):
                raise _no_disk_error()
            if not (may_delegate and self._part.is_large_cluster() and await self._delegate()):
                await self._create()

    async def recover(
        self, may_empty: bool, is_selected: Callable[[LogMetadata], bool] = lambda metadata: True
    ) -> None:
        """Continue the partitions without a majority on their running replicas.

        Args:
            may_empty: Whether a partition without any running replica is replaced with an empty one.
            is_selected: Selects the partitions to recover.
        """
        health = self._part.health

        def decide(metadata: LogMetadata) -> LogMetadata:
            if not metadata.uid or not is_selected(metadata):
                return metadata
            if (found := with_survivors(metadata, health.up)) is not None:
                return found
            if may_empty and health.open:
                return initial_metadata(metadata, random_bytes(8).hex(), health.open, metadata.policy.copies)
            hint = "start one of its nodes, or pass --empty to give its tasks and actors up"
            raise NoQuorum(f"no copy of partition {metadata.name} is running", hint=hint)

        await self._catalog.declare_each(NAMES, decide)

    async def run(self) -> None:
        """After each change, balance the leaders, and recover in-memory partitions that have lost their majority."""
        # `wait` always returns True, so this runs until it is cancelled.
        while await self.changed.wait():
            self.changed.clear()
            with contextlib.suppress(Error):
                if not await self._step():
                    continue
            await asyncio.sleep(_STEP_S)
            self.changed.set()

    async def _delegate(self) -> bool:
        """Let the leader of consensus create the partitions. Returns False if no other member leads."""
        kernel = self._part.kernel
        for node, member in kernel.view().members.items():
            if (
                member.status == "alive"
                and not member.me
                and member.raft_status
                and member.raft_status.role == "leader"
            ):
                await kernel.host.run(
                    kernel.control.send_request(node, CreatePartitions.NAME, {}, 2 * _REQUEST_TIMEOUT_S)
                )
                return True
        return False

    async def _create(self) -> None:
        """Find the members' usable stores, and declare all partitions on them."""
        part, replica_count = self._part, self._part.own_settings.copies
        if (allows := part.kernel.allows) is not None and not allows(
            part.kernel.identity.node, "write", _METADATA_KEYS
        ):
            raise Denied(f"this node may not write {_METADATA_KEYS}")
        members = (lambda it: not it.is_stateless) if part.is_large_cluster() else None
        processes = part.disk_processes()
        replies = await part.ask_all(
            AwaitPartitions(self._catalog.serial), members=members, timeout_s=_REQUEST_TIMEOUT_S
        )
        # Each member replies with the name of its replicas, or with an empty string if it can take none.
        stores = [it for it in replies.answers.values() if it and isinstance(it, str) and not is_volatile(it)]
        # One replica less than an odd number has the same majority, so the last node may come later.
        if len(stores) < max(1, replica_count // 2 * 2):
            raise NoQuorum(
                f"partitions need {replica_count or 1} nodes with a data_dir and free disk space, "
                f"and the cluster has {len(stores)}",
                hint="start nodes with --data-dir",
            )

        def decide(metadata: LogMetadata) -> LogMetadata:
            # Consensus may have replied only after an outage, and the few stores from before it may be gone.
            is_outdated = len(stores) < (replica_count or REPLICAS_DEFAULT) and processes != part.disk_processes()
            return (
                metadata
                if metadata.uid or is_outdated
                else initial_metadata(metadata, random_bytes(8).hex(), stores, replica_count)
            )

        await self._catalog.declare_each(NAMES, decide)

    async def _step(self) -> bool:
        """Take the next step of recovery or balancing. Return whether another check is needed."""
        # `fit` holds the stores that can take work.
        part, now, fit = self._part, self._loop.time(), self._part.health.fit
        self._fit_since = {store: self._fit_since.get(store, now) for store in fit}
        records, dead = part.all_metadata(), part.dead_nodes()
        if part.store in fit and (
            lost := [metadata.name for metadata in records if has_lost_volatile_majority(metadata, dead)]
        ):
            await self.recover(False, lambda metadata: has_lost_volatile_majority(metadata, dead))
            _log.warning("partitions %s have lost most replicas in memory, and go on with the others", ", ".join(lost))
            return True
        for leader in part.leaderships():
            if leader.replica.metadata.heir:
                await self._transfer_leadership(leader, fit)
                return True
        # A move is a partition's record and its next leader. Only the present leader proposes it.
        if (move := next_leader_transfer(records, part.health.open)) is None or move[0].leader != part.store:
            return False
        # A leadership moves only among the stores that have been fit for `partitions.balance_after_s`.
        steady = [it for it in part.health.open if now - self._fit_since[it] >= part.own_settings.balance_after_s]
        if (move := next_leader_transfer(records, steady)) is not None:
            self._catalog.propose(move[0].next_version(heir=move[1]))
        return True

    async def _transfer_leadership(self, leader: PartitionLeader, fit: Collection[str]) -> None:
        """Transfer a leadership: pause the writes, and seal the log once its `heir` has every batch.

        If the heir is not a replica yet, the leader's repair first makes it one.
        """
        replica, successor = leader.replica, leader.replica.metadata.heir
        if successor not in fit or successor == replica.me:
            self._catalog.propose(replica.metadata.next_version(heir=""))
        elif (
            successor in replica.metadata.copies
            and not replica.metadata.moving_to
            and replica.behind()[successor] <= _BEHIND_MAX
        ):
            leader.hold(True)
            for _ in range(round(_HOLD_S / _POLL_S)):
                if leader.ended:
                    break
                if replica.commit == replica.last and replica.behind().get(successor) == 0:
                    self._catalog.propose(replica.metadata.next_version(epoch=leader.epoch + 1, leader="", boot=0))
                await asyncio.sleep(_POLL_S)
            leader.hold(False)
