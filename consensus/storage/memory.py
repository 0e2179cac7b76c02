"""In-memory storage, for tests and for clusters that may lose everything when they stop.

A node with this storage is a *new* voter with a new id at every start, because it cannot remember how it has voted.
"""

from collections.abc import Iterable, Iterator, Sequence

import blake3

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Durable, Restore, StoreChunk
from fdn.consensus.raft.messages import Snapshot
from fdn.consensus.storage.errors import LogCorrupted
from fdn.consensus.storage.interface import OpenedStorage, Write

__all__ = ("MemoryStorage",)


class MemoryStorage:
    """A `Storage` in memory. It keeps only snapshots, because the log is never read back.

    Args:
        initial_snapshot: The initial snapshot of a new member.
    """

    def __init__(self, initial_snapshot: Snapshot) -> None:
        self._initial_snapshot = initial_snapshot
        self._received = bytearray()
        self._snapshots: dict[tuple[LogIndex, Term], bytes] = {}

    def open(self) -> OpenedStorage:
        """See `Storage.open`. Always new."""
        return OpenedStorage(Durable(self._initial_snapshot), is_new=True)

    def write(self, writes: Sequence[Write]) -> None:
        """See `Storage.write`."""
        for write in writes:
            match write:
                case StoreChunk():
                    del self._received[write.offset :]
                    self._received += write.data
                case Restore(snapshot=snapshot):
                    data = bytes(self._received)
                    if len(data) != snapshot.size or blake3.blake3(data).digest() != snapshot.digest:
                        raise LogCorrupted(f"the snapshot of {snapshot.index} does not match the leader's description")
                    self._snapshots = {(snapshot.index, snapshot.term): data}
                    self._received.clear()

    def keep_up(self) -> None:
        """See `Storage.keep_up`. There is nothing to do."""

    def save_snapshot(
        self, index: LogIndex, term: Term, configuration: Configuration, chunks: Iterable[bytes]
    ) -> Snapshot:
        """See `Storage.save_snapshot`."""
        data = b"".join(chunks)
        self._snapshots = {(index, term): data}
        return Snapshot(index, term, configuration, len(data), blake3.blake3(data).digest())

    def read_snapshot(self, snapshot: Snapshot) -> Iterator[bytes]:
        """See `Storage.read_snapshot`."""
        data = self._snapshots.get((snapshot.index, snapshot.term))
        if data is None:
            raise LogCorrupted(f"there is no snapshot of {snapshot.index}")
        yield data

    def read_chunk(self, snapshot: Snapshot, offset: int, length: int) -> bytes | None:
        """See `Storage.read_chunk`."""
        data = self._snapshots.get((snapshot.index, snapshot.term))
        return None if data is None else data[offset : offset + length]

    def tidy(self) -> None:
        """See `Storage.tidy`. There is nothing to tidy."""

    def close(self) -> None:
        """See `Storage.close`."""
        self._snapshots.clear()
