"""An oracle that checks each commit of a stream or a partition against the disks, in every seed.

A commit on too few disks loses data only if the right nodes crash at once, which few seeds draw. So this oracle
inspects the product's internals. It changes no timing. It tracks the highest index that each disk has ever held, so
later disk damage cannot mislead it.
"""

import collections
import contextlib
from collections.abc import Iterator
from typing import Any, ClassVar
from unittest import mock

from fdn.services.log import replica_driver
from fdn.services.log.messages import ReplicaMessage, Replicate
from fdn.services.log.records import LogMetadata
from fdn.services.log.replication import LogReplica
from tools.sim.cluster.world import World

__all__ = ("watching_logs",)


class _WatchedCopy(LogReplica):
    """A replica that checks the replication invariants, and reports violations to the run.

    Attributes:
        stored: The highest index that has been on a disk, by log, replica and epoch.
        leaders: The replica object that has been the leader, by log, epoch and boot.
        switch: This leader's last proposal of a new replica set. It may take effect without the leader's knowledge.
    """

    world: ClassVar[World]
    stored: ClassVar[collections.Counter[tuple[str, str, int]]]
    leaders: ClassVar[dict[tuple[str, int, int], LogReplica]]
    switch: LogMetadata | None = None

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._note_disk(self.synced)

    def on_synced(self) -> None:
        self._note_disk(self._unsynced[0])
        super().on_synced()

    def on_metadata(self, metadata: LogMetadata) -> None:
        super().on_metadata(metadata)
        if self.is_leader:
            first = self.leaders.setdefault((metadata.uid, metadata.epoch, metadata.boot), self)
            self.world.require(first is self, "logs: two processes led one epoch", metadata)

    def on_message(self, message: ReplicaMessage, now: float) -> None:
        writes = len(self._unsynced)
        super().on_message(message, now)
        if isinstance(message, Replicate) and message.epoch < self.metadata.epoch:
            self.world.require(
                len(self._unsynced) == writes, "logs: a sealed copy obeyed a former leader", self.metadata
            )

    def check_commit(self) -> None:
        row = self.metadata
        if self.commit <= row.sealed:
            return  # the leader of an earlier epoch has made this commit
        may_have_switched = self.switch is not None and self.switch.version > row.version
        for copies in (row.copies, row.moving_to) if may_have_switched else (row.copies,):
            holders = [it for it in copies if self.stored[row.uid, it, row.epoch] >= self.commit]
            if 2 * len(holders) <= len(copies):
                evidence = f"batch {self.commit} of {row.name} is on {holders} of {copies}"
                self.world.require(False, "logs: a commit is on no majority of the disks", evidence)

    def _advance_commit(self) -> None:
        before = self.commit
        super()._advance_commit()
        if self.commit > before:
            self.check_commit()

    def _note_disk(self, index: int) -> None:
        key = self.metadata.uid, self.me, self._position(index)[0]
        self.stored[key] = max(self.stored[key], index)


@contextlib.contextmanager
def watching_logs(world: World) -> Iterator[None]:
    """Watch every replica that a node opens within the block."""
    propose = replica_driver.ReplicaDriver.propose

    def watched_propose(host: replica_driver.ReplicaDriver[Any], row: LogMetadata) -> None:
        copy = host.replicas.get(row.name)
        if isinstance(copy, _WatchedCopy) and copy.is_leader and {*row.copies} == {*copy.metadata.moving_to}:
            copy.switch = row
            copy.check_commit()
        propose(host, row)

    with (
        mock.patch.multiple(_WatchedCopy, create=True, world=world, stored=collections.Counter(), leaders={}),
        mock.patch.object(replica_driver, "LogReplica", _WatchedCopy),
        mock.patch.object(replica_driver.ReplicaDriver, "propose", watched_propose),
    ):
        yield
