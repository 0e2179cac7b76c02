"""A leader's record of one follower's progress, and its flow control. The states are those of etcd's Raft.

- PROBE: the leader does not know where the logs match. It sends one append at a time, until one is accepted.
- REPLICATE: the match is known. Appends are pipelined, up to a window of messages and bytes.
- SNAPSHOT: the entries that the follower needs are compacted. It gets no appends until it has installed a snapshot.

In REPLICATE, `next_index` runs ahead of the acknowledgements. A lost append therefore shows as a rejection of the next
one, which returns the follower to PROBE.
"""

import collections
import math

from fdn.consensus.identity import LogIndex
from fdn.consensus.raft.interface import ProgressState
from fdn.consensus.raft.settings import RaftSettings
from fdn.consensus.raft.snapshots import SnapshotTransfer

__all__ = ("Progress",)


class Progress:
    """The replication state of one follower.

    Attributes:
        match_index: The follower has the leader's log on disk up to this index.
        next_index: The index of the next entry to send.
        commit_sent: The commit index in the last append.
        is_paused: In PROBE: an append is in flight. No other is sent until the follower replies to it, or to a later
            heartbeat.
        paused_in: The latest heartbeat round when that append was sent.
        is_needed: Whether entries are sent to the follower at once, and not deferred.
        sent_at: When entries were last sent.
        due_at: When deferred entries or a deferred commit notice must be sent; infinity if nothing is deferred.
        heard_at: When the follower's last reply arrived. Quiescence advances it while the follower owes no reply.
        can_quiesce: Whether the follower's last heartbeat reply has agreed to quiescence.
        round: The last heartbeat round to which the follower replied.
        priority: The follower's election priority, from its replies.
        is_lost: Whether its connection has ended, and no reply has arrived since.
        is_witness: Whether the follower is a witness, which gets no data.
        is_leaving: Whether the follower was removed. It gets the log only until that configuration is committed.
        transfer: In SNAPSHOT: the state of the snapshot transfer.
        retry_at: The earliest time at which another snapshot is offered.
    """

    __slots__ = (
        "_inflight",
        "_inflight_bytes",
        "can_quiesce",
        "commit_sent",
        "due_at",
        "heard_at",
        "is_leaving",
        "is_lost",
        "is_needed",
        "is_paused",
        "is_witness",
        "match_index",
        "next_index",
        "paused_in",
        "priority",
        "retry_at",
        "round",
        "sent_at",
        "state",
        "transfer",
    )

    def __init__(self, next_index: LogIndex, now: float) -> None:
        self.state = ProgressState.PROBE
        self.match_index = LogIndex(0)
        self.next_index = next_index
        self.commit_sent = LogIndex(0)
        self.is_paused = False
        self.paused_in = 0
        self.is_needed = True
        self.sent_at = -math.inf
        self.due_at = math.inf
        self.heard_at = now
        self.can_quiesce = False
        self.round = 0
        self.priority = 0
        self.is_lost = False
        self.is_witness = False
        self.is_leaving = False
        self.transfer: SnapshotTransfer | None = None
        self.retry_at = -math.inf
        # The last index and the bytes of each unacknowledged append, oldest first.
        self._inflight: collections.deque[tuple[LogIndex, int]] = collections.deque()
        self._inflight_bytes = 0

    @property
    def inflight_messages(self) -> int:
        return len(self._inflight)

    def is_full(self, settings: RaftSettings) -> bool:
        """Return whether the in-flight window is full. An empty window admits an append of any size."""
        return (
            len(self._inflight) >= settings.inflight_messages_max or self._inflight_bytes >= settings.inflight_bytes_max
        )

    def on_sent(self, last_index: LogIndex, size: int) -> None:
        """Record that an append with entries up to `last_index` was sent."""
        if self.state is ProgressState.PROBE:
            self.is_paused = True
        else:
            self.next_index = LogIndex(last_index + 1)
            self._inflight.append((last_index, size))
            self._inflight_bytes += size

    def on_accepted(self, match_index: LogIndex) -> bool:
        """Record that the follower holds the log up to `match_index`. Return whether its match index has advanced."""
        while self._inflight and self._inflight[0][0] <= match_index:
            self._inflight_bytes -= self._inflight.popleft()[1]
        has_advanced = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        self.next_index = max(self.next_index, LogIndex(match_index + 1))
        if self.state is ProgressState.PROBE:
            self.become_replicate()
        return has_advanced

    def is_stale_rejection(self, prev_index: LogIndex) -> bool:
        """Return whether a rejection refers to an append that is obsolete by now."""
        if self.state is ProgressState.PROBE:
            return prev_index != self.next_index - 1
        return prev_index <= self.match_index

    def on_rejected(self, next_index: LogIndex) -> None:
        """Record a rejected append, and probe again at `next_index`."""
        if self.state is ProgressState.PROBE:
            # If the follower rejects what it had accepted, it has lost entries. Count only what it has now.
            self.match_index = LogIndex(min(self.match_index, next_index - 1))
        self.become_probe(next_index)

    def become_probe(self, next_index: LogIndex = LogIndex(0)) -> None:  # noqa: B008 - a number
        """Enter PROBE at `next_index`, or right after `match_index` if that is later."""
        self._become(ProgressState.PROBE)
        self.next_index = max(LogIndex(self.match_index + 1), next_index)

    def become_replicate(self) -> None:
        self._become(ProgressState.REPLICATE)
        self.next_index = LogIndex(self.match_index + 1)

    def become_snapshot(self, transfer: SnapshotTransfer) -> None:
        self._become(ProgressState.SNAPSHOT)
        self.transfer = transfer

    def _become(self, state: ProgressState) -> None:
        self.state = state
        self.due_at = math.inf
        self.is_paused = False
        self.transfer = None
        self._inflight.clear()
        self._inflight_bytes = 0
