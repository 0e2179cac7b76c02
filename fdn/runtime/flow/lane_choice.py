"""Chooses the lane of a message: one of several parallel connections to a peer.

Messages with a partition key keep their order: keys are hashed into buckets, and a bucket stays on one lane. When the
number of lanes changes, a bucket moves only after all its messages are known to have been received. Otherwise a message
on the new lane could overtake them. A bucket that always has messages in flight never moves. This is Partisan's
`partition_key` (the key modulo the number of connections), made safe for a changing number.

Calls without a key, and messages with a priority, go where they wait least. Large messages take the last lane, so that
small ones do not queue behind them. Urgent messages take the emptiest lane. All others stay on one lane until it is a
whole batch behind another, because spreading them would prevent batching.
"""

import zlib
from collections.abc import Sequence
from typing import Final, Protocol

__all__ = ("BUCKETS", "BULK_BYTES", "LaneLoad", "LaneTable", "bucket_of", "choose_lane")

BUCKETS: Final = 256
BULK_BYTES: Final = 64 * 1024  # the size of a batch; a larger message travels alone
_LAG_BYTES: Final = 64 * 1024


class LaneLoad(Protocol):
    """The load of an open lane. A `fdn.transports.transport.Connection` implements it."""

    @property
    def backlog(self) -> int:
        """The estimated bytes in the lane's send queue."""

    @property
    def has_credit(self) -> bool:
        """Whether the peer has granted credit for another batch."""


class LaneTable:
    """The assignment of key buckets to lanes.

    Args:
        active: The initial number of lanes in use. Change it with `set_active`.
    """

    def __init__(self, active: int) -> None:
        self.active = active
        self._lanes: list[int] = [-1] * BUCKETS  # by bucket; -1: never used
        self._last: list[int] = [0] * BUCKETS  # by bucket: the sequence number, on its lane, of its last message
        self._sent: dict[int, int] = {}  # by lane: the number of keyed messages sent
        self._received: dict[int, int] = {}  # by lane: how many of them are known to be received or lost

    def set_active(self, lanes: int) -> None:
        """Set the number of lanes in use. A bucket moves once it has no message in flight."""
        self.active = lanes

    def lane_of(self, key: str | bytes) -> int:
        """Return the lane for a message with this key. The result is valid only until the next `await`."""
        bucket = bucket_of(key)
        lane, wanted = self._lanes[bucket], bucket % self.active
        if lane == wanted:
            return lane
        if lane < 0 or self._last[bucket] <= self._received.get(lane, 0):
            self._lanes[bucket] = lane = wanted
            self._last[bucket] = 0
        return lane

    def on_sent(self, key: str | bytes) -> None:
        """Record that a message with this key was sent on the lane that `lane_of` returned."""
        bucket = bucket_of(key)
        lane = self._lanes[bucket]
        self._last[bucket] = self._sent[lane] = self._sent.get(lane, 0) + 1

    def mark(self, lane: int) -> int:
        """Return the lane's current sequence number, to pass to `on_received` later."""
        return self._sent.get(lane, 0)

    def on_received(self, lane: int, mark: int) -> None:
        """Record that the lane's messages up to `mark` were received, or were lost with their connection."""
        self._received[lane] = max(self._received.get(lane, 0), mark)

    def stray(self) -> int:
        """Return the number of buckets that still have to move to their target lane."""
        return sum(0 <= lane != bucket % self.active for bucket, lane in enumerate(self._lanes))


def choose_lane(lanes: Sequence[LaneLoad | None], current: int, size: int, priority: int) -> tuple[int, str]:
    """Return the lane for a message without a key, and the reason for the choice.

    Args:
        lanes: The lanes in use, with None for a lane that is not open. If none is open, lane 0 is chosen.
        current: The lane of the last small message.
        size: The bytes of the body.
        priority: As on the wire: above 0 is urgent.
    """
    last = len(lanes) - 1
    if size > BULK_BYTES and last > 0 and lanes[last] is not None:
        return last, "large: the last lane, out of the way of small messages"
    # A rank is (0 with credit or 1 without, backlog), and the lowest wins. Every open lane beats the initial rank.
    best, best_rank = 0, (2, 0)
    for index, lane in enumerate(lanes):
        # the last lane is busy with large messages
        if lane is None or (index == last > 0 and lane.backlog > BULK_BYTES):
            continue
        rank = (0 if lane.has_credit else 1, lane.backlog)
        if rank < best_rank:
            best, best_rank = index, rank
    if priority > 0:
        return best, "urgent: the emptiest lane"
    held = lanes[current] if current <= last else None
    if held is not None and held.has_credit and held.backlog <= best_rank[1] + _LAG_BYTES:
        return current, "small: the lane of those before it, whose batch it joins"
    return best, "small: the emptiest lane, as the one before it has fallen behind"


def bucket_of(key: str | bytes) -> int:
    """Return the bucket of a key or name, below `BUCKETS`."""
    return zlib.crc32(key.encode() if isinstance(key, str) else key) % BUCKETS
