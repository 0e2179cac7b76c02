"""The `Storage` interface of a Raft log. Its methods block, so call them on one thread of their own, one at a time."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

import msgspec

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Compact, Durable, Persist, Restore, StoreChunk
from fdn.consensus.raft.messages import Snapshot

__all__ = ("OpenedStorage", "Storage", "Write")

Write = Persist | StoreChunk | Restore | Compact


class OpenedStorage(msgspec.Struct, frozen=True):
    """The state that a storage found at startup.

    Attributes:
        durable: The input of the Raft core.
        is_new: Whether the storage was empty: this node has never been in the group.
        loss: A description of written data that is missing now; empty if nothing is missing. `durable.floor` then keeps
            the node from voting until it has that data again.
        applied: The term and index of an entry that is known to be committed.
        written_ms: When the last entry was written, in Unix milliseconds; 0 if unknown.
    """

    durable: Durable
    is_new: bool
    loss: str = ""
    applied: tuple[int, int] = (0, 0)
    written_ms: int = 0


class Storage(Protocol):
    """Log, term, vote and snapshots of one node in one group."""

    def open(self) -> OpenedStorage:
        """Read and verify the stored state.

        Raises:
            DirectoryLocked: Another process uses the storage.
            StorageForeign: The storage belongs to another node, or has a format that this version does not know.
            LogCorrupted: A checksum fails.
            StorageFailed: The storage cannot be read or written at all.
        """

    def write(self, writes: Sequence[Write]) -> None:
        """Write the core's effects in order, as one group commit. They are on disk when the call returns.

        Pass all pending writes together, so that they share one fsync.

        Raises:
            StorageFailed: The writes may be stored or not. The storage is unusable from then on.
        """

    def keep_up(self) -> None:
        """Do the deferred work of recent writes, for which no caller waits.

        Call this soon after a write, but not after every write.

        Raises:
            StorageFailed: As for `write`.
        """

    def save_snapshot(
        self, index: LogIndex, term: Term, configuration: Configuration, chunks: Iterable[bytes]
    ) -> Snapshot:
        """Write a snapshot of the state machine. It becomes the current snapshot with the `Compact` that names it.

        Raises:
            StorageFailed: As for `write`.
        """

    def read_snapshot(self, snapshot: Snapshot) -> Iterator[bytes]:
        """Yield a snapshot's bytes in chunks, and verify them at the end.

        Raises:
            LogCorrupted: The bytes are missing, or differ from what was written.
        """

    def read_chunk(self, snapshot: Snapshot, offset: int, length: int) -> bytes | None:
        """Return a chunk of a snapshot; None if the snapshot no longer exists."""

    def tidy(self) -> None:
        """Do the work that can wait until the node is idle: checkpoint the write-ahead log.

        Raises:
            StorageFailed: As for `write`.
        """

    def close(self) -> None:
        """Close the storage. Idempotent."""
