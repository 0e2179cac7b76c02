"""Executes the storage effects of a Raft core on the storage thread: log writes and snapshots."""

import logging
from collections.abc import Callable

from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import MachineLimits
from fdn.consensus.machine.machine import Machine, MachineState, read_state
from fdn.consensus.raft.interface import (
    ChunkRead,
    Compact,
    Input,
    Persist,
    Persisted,
    PersistFailed,
    ReadChunk,
    Restore,
    Restored,
    SnapshotFailed,
    SnapshotTaken,
    StoreChunk,
    TakeSnapshot,
)
from fdn.consensus.raft.messages import Snapshot
from fdn.consensus.storage.errors import LogCorrupted, StorageError
from fdn.consensus.storage.interface import OpenedStorage, Storage, Write
from fdn.runtime.loops.storage_thread import StorageThread

__all__ = ("StorageDriver", "read_snapshot_state")

_log = logging.getLogger(__name__)


class StorageDriver:
    """The disk side of one `RaftDriver`. It belongs to the group's loop.

    Args:
        machine: The state that snapshots save and restore.
        feed: Feeds each result to the Raft core.
    """

    def __init__(
        self, storage: StorageThread[Write, OpenedStorage], machine: Machine, feed: Callable[[Input], None]
    ) -> None:
        self._storage = storage
        self._machine = machine
        self._feed = feed
        self._restoring: Snapshot | None = None  # the newest snapshot whose load was requested

    def persist_within(self, wait_s: float, effect: Persist) -> bool:
        """Start a write. Return True if it has finished within `wait_s`; the caller then notifies the core."""
        return self._storage.write_within(wait_s, effect, lambda: self._feed(Persisted(effect.token)))

    def execute(self, effect: Persist | StoreChunk | Compact | TakeSnapshot | ReadChunk | Restore) -> None:
        """Start the effect without waiting for the disk."""
        storage = self._storage
        match effect:
            case Persist(token=token) | StoreChunk(token=token):
                storage.write(effect, lambda: self._feed(Persisted(token)))
            case Compact():
                storage.write(effect)
            case TakeSnapshot(index=index, term=term, configuration=configuration):
                chunks = self._machine.dump()
                storage.run_snapshot_job(
                    lambda files: files.save_snapshot(index, term, configuration, chunks),
                    lambda saved: self._on_saved(index, saved),
                )
            case ReadChunk(peer=peer, snapshot=snapshot, offset=offset, length=length):
                storage.run_snapshot_job(
                    lambda files: files.read_chunk(snapshot, offset, length),
                    lambda data: self._feed(ChunkRead(peer, snapshot.index, offset, _bytes_of(data))),
                )
            case Restore(token=token, snapshot=snapshot):
                self._restoring = snapshot
                storage.write(effect, lambda: self._load(snapshot, token))

    def _load(self, snapshot: Snapshot, token: int) -> None:
        self._feed(Persisted(token))
        if not snapshot.size:  # a witness's snapshot is empty
            self._feed(Restored(snapshot.index))
            return

        def loaded(state: MachineState | StorageError) -> None:
            if snapshot is not self._restoring:
                return  # a newer snapshot has arrived, and may have deleted this one's file
            if isinstance(state, StorageError):
                self._feed(PersistFailed(str(state)))
                return
            self._machine.install(state)
            self._feed(Restored(snapshot.index))

        self._storage.run_snapshot_job(lambda files: read_snapshot_state(files, snapshot), loaded)

    def _on_saved(self, index: LogIndex, saved: Snapshot | StorageError) -> None:
        if isinstance(saved, StorageError):
            _log.warning("snapshot failed; the Raft log is not compacted: %s", saved)
            self._feed(SnapshotFailed(index))
        else:
            self._feed(SnapshotTaken(index, saved.size, saved.digest))


def read_snapshot_state(files: Storage, snapshot: Snapshot) -> MachineState:
    """Read the state in a snapshot. This blocks for long on a large state, so never call it on the loop.

    Raises:
        LogCorrupted: The snapshot is missing, or cannot be read.
    """
    try:
        return read_state(files.read_snapshot(snapshot), MachineLimits())
    except RemoteProtocolError as error:
        raise LogCorrupted(f"the snapshot of {snapshot.index} is of no use: {error}") from error


def _bytes_of(data: bytes | StorageError | None) -> bytes | None:
    return None if isinstance(data, StorageError) else data
