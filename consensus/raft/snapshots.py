"""Chunked snapshot transfer: the state of the sending leader and of the receiving follower.

The leader offers the snapshot with an empty chunk, and the follower replies with the offset at which to begin. So an
interrupted transfer resumes, even under the next leader if its snapshot has the same digest. One chunk is in flight at
a time. The driver does the reading and writing, so neither a slow disk nor a large snapshot delays a heartbeat. See
dissertation chapter 5.
"""

import blake3
import msgspec

from fdn.consensus.raft.messages import Snapshot

__all__ = ("SnapshotReceiver", "SnapshotTransfer")


class SnapshotTransfer(msgspec.Struct):
    """The leader's state of one snapshot transfer to one follower.

    Attributes:
        snapshot: The snapshot being sent.
        deadline: When to repeat the offer, unless the transfer has made progress.
        reading: The offset of the chunk last requested from the driver; None after an offer.
    """

    snapshot: Snapshot
    deadline: float
    reading: int | None = None


class SnapshotReceiver:
    """The follower's state of one incoming snapshot, which is hashed as it arrives.

    Attributes:
        snapshot: The snapshot being received.
        offset: Bytes received.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.offset = 0
        self._hash = blake3.blake3()

    @property
    def is_complete(self) -> bool:
        return self.offset == self.snapshot.size

    @property
    def has_valid_digest(self) -> bool:
        """Whether the bytes of the complete snapshot match the leader's digest."""
        return self._hash.digest() == self.snapshot.digest

    def on_chunk(self, offset: int, data: bytes) -> bool:
        """Accept a chunk if it is the next one and not empty. Return whether it was accepted."""
        if offset != self.offset or not data:
            return False
        self._hash.update(data)
        self.offset += len(data)
        return True
