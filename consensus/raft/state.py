"""The Raft state that all roles share, and the effects of the current input.

Term, vote, log and commit index outlive every role. `Raft`, `Leadership`, `Replication` and `Follower` share one
`RaftState`, and change it through its methods. `flush` turns the changes into effects: one write for all of them, and
each message either now or once the state that it reports is on disk.
"""

import collections
import heapq
import math
import random
from collections.abc import Sequence

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.durability import Durability
from fdn.consensus.raft.interface import (
    Apply,
    Cause,
    Durable,
    Effect,
    Persist,
    RaftRole,
    Refusal,
    RequestOutcome,
    RequestResult,
    Restore,
    RoleChanged,
    Send,
    StoreChunk,
    TakeSnapshot,
)
from fdn.consensus.raft.log import Log
from fdn.consensus.raft.messages import Entry, Message, Snapshot
from fdn.consensus.raft.settings import RaftSettings

__all__ = ("RaftState",)


class RaftState:
    """One member's term, vote, log and commit index, and its pending effects.

    Attributes:
        now: The time of the current input, in monotonic seconds.
        extra_timeout_s: Extra time on the timeouts for an election, and for a silent leader, majority or disk.
        blocks_election: Whether a candidate with an older log has sent us a PreVote since the leader last changed.
        commit_index: The highest index that is known to be committed.
        applied_index: The last index that was emitted in an `Apply`.
        requests: This node's pending proposals, by the index of their entry.
    """

    def __init__(self, me: NodeId, durable: Durable, settings: RaftSettings, rng: random.Random, now: float) -> None:
        self.me = me
        self.settings = settings
        self.rng = rng
        self.now = now
        self.extra_timeout_s = 0.0
        self.stamp = b""  # for our first entry, if the latest campaign wins
        self.log = Log(durable.snapshot, durable.entries)
        self.durability = Durability(self.log.last_index)
        self.term = durable.term
        self.voted_for = durable.voted_for
        self.role = RaftRole.FOLLOWER
        self.leader: NodeId | None = None
        self.blocks_election = False
        self.applied_index = LogIndex(max(durable.snapshot.index, durable.applied_index))
        assert self.applied_index <= self.log.last_index, "the state machine is ahead of the log it was made from"
        self.commit_index = self.applied_index
        self.requests: dict[LogIndex, int] = {}
        self.history: collections.deque[RoleChanged] = collections.deque(maxlen=settings.history_count)
        # The (index, term) that the log had reached before the disk lost entries; zeros if it lost none.
        self._floor = durable.floor
        self._effects: list[Effect] = []
        # Each message of this input, and whether it must wait for the log to be on disk.
        self._outgoing: list[tuple[Send, bool]] = []
        # a heap of (index, request): reads that wait until their index is applied
        self._reads: list[tuple[LogIndex, int]] = []
        self._vote_is_dirty = False
        # When the disk last finished a write, or was given one while idle.
        self._disk_heard_at = now
        self._pending_snapshot_index = LogIndex(0)  # the index of the snapshot being taken, or 0
        self._loading_index = LogIndex(0)  # the index of the snapshot that the state machine has yet to load, or 0
        self._snapshot_from = self.log.snapshot.index  # growth is counted from here
        if self.is_impaired:
            # A vote may have been lost with the log. Voting for ourselves makes us refuse every other candidate.
            self.set_term(Term(max(self.term, self._floor[1])), me)
        self.report_change(Cause.STARTED)

    # -- queries

    @property
    def configuration(self) -> Configuration:
        return self.log.configuration

    @property
    def is_impaired(self) -> bool:
        """Whether our disk has lost entries that we may have acknowledged, and has not received them again yet."""
        index, term = self._floor
        return self.durability.stable_index < index or self.log.last_term < term

    @property
    def is_witness(self) -> bool:
        """Whether our snapshot is a witness's, which covers entries without their data.

        Only a new directory ends that.
        """
        return self.me in self.log.snapshot.configuration.witnesses

    @property
    def is_vote_stable(self) -> bool:
        """Whether the current term and vote are on disk."""
        return not self._vote_is_dirty and self.durability.is_vote_stable

    @property
    def disk_silent_since(self) -> float:
        """Since when the disk has finished none of its pending writes; infinity while none is pending."""
        return self._disk_heard_at if self.durability.is_writing else math.inf

    @property
    def is_behind(self) -> bool:
        """Whether committed entries are ready to be applied."""
        return self.applied_index < self.commit_index and not self._waits_for_snapshot

    @property
    def _waits_for_snapshot(self) -> bool:
        """Whether the log starts at a received snapshot that the state machine has not loaded yet."""
        return self._loading_index > 0

    @property
    def reads_count(self) -> int:
        """The number of reads that wait for their index to be applied."""
        return len(self._reads)

    @property
    def disk_hangs_at(self) -> float:
        """The time from which a disk that finishes no write counts as hung."""
        return self.disk_silent_since + self.settings.disk_timeout_s + self.extra_timeout_s

    @property
    def may_campaign(self) -> bool:
        """Whether this node may start an election.

        A node whose disk hangs could not even store its own vote. A node that is still loading a snapshot could serve
        no request.
        """
        hangs = self.now >= self.disk_hangs_at
        is_able = not (hangs or self.is_impaired or self._waits_for_snapshot)
        return is_able and (self.configuration.may_lead(self.me) or (self.blocks_election and self._is_leaving))

    @property
    def _is_leaving(self) -> bool:
        """Whether the newest configuration takes our vote away, and may not be committed. Section 4.2.2."""
        index = self.log.configuration_index
        return index > self.commit_index and self.log.configuration_at(LogIndex(index - 1)).may_lead(self.me)

    # -- state changes

    def set_term(self, term: Term, voted_for: NodeId | None) -> None:
        # Terms never fall, and a vote never changes within a term. Only a node that lost log entries overrides its
        # vote.
        assert (term > self.term) or (term == self.term and self.voted_for in (None, voted_for)) or self.is_impaired
        self.term, self.voted_for = term, voted_for
        self._vote_is_dirty = True

    def report_change(self, cause: Cause, by: NodeId | None = None, detail: str = "") -> None:
        """Record a change of role, term or leader, and report it to the driver."""
        changed = RoleChanged(self.role, self.term, self.leader, cause, self.now, by, detail)
        self.history.append(changed)
        self._effects.append(changed)

    def append(self, entries: Sequence[Entry]) -> None:
        self.log.append(entries)

    def truncate(self, first: LogIndex) -> None:
        assert first > self.commit_index, (first, self.commit_index)
        self.log.truncate(first)
        self.durability.on_truncate(first)

    def commit(self, index: LogIndex) -> None:
        assert index <= self.log.last_index, (index, self.log.last_index)
        self.commit_index = max(self.commit_index, index)

    def restore(self, snapshot: Snapshot) -> None:
        """Restart the log at a received snapshot. No entry is applied until the state machine has loaded it."""
        # Uncommitted entries may differ from the snapshot's, so they no longer count as being on disk.
        self.durability.on_truncate(LogIndex(self.commit_index + 1))
        self.log.restore(snapshot)
        self.commit_index = self.applied_index = self._loading_index = snapshot.index
        self._pending_snapshot_index, self._snapshot_from = LogIndex(0), snapshot.index
        for index in [index for index in self.requests if index <= snapshot.index]:
            self.complete(RequestResult(self.requests.pop(index), RequestOutcome.UNKNOWN, leader=self.leader))
        if self.is_witness:
            self._refuse_reads(Refusal.NOT_LEADER)  # there is nothing here to read
        token = self._issue(snapshot.index)
        self.emit(Restore(token, snapshot, self.term, self.voted_for))

    def on_restored(self, index: LogIndex) -> None:
        """Record that the state machine has loaded a snapshot.

        A snapshot that a newer one has superseded is ignored.
        """
        if index == self._loading_index:
            self._loading_index = LogIndex(0)

    def store_chunk(self, snapshot: Snapshot, offset: int, data: bytes) -> None:
        """Write a chunk of a snapshot. Term and log are written first, so that tokens stay in order."""
        self._persist()
        token = self._issue(self.durability.written_index)
        self.emit(StoreChunk(token, snapshot, offset, data))

    # -- effects

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def send(self, peer: NodeId, message: Message, *, log: bool = False) -> None:
        """Send once our term and vote are on the disk; with `log`, once our log is, too."""
        self._outgoing.append((Send(peer, message), log))

    def complete(self, result: RequestResult) -> None:
        self._effects.append(result)

    def refuse(self, request: int, refusal: Refusal, detail: str = "") -> None:
        self._effects.append(RequestResult(request, RequestOutcome.REFUSED, refusal, self.leader, detail=detail))

    def complete_when_applied(self, index: LogIndex, request: int) -> None:
        """Complete a read as DONE once `index` has been emitted in an `Apply`."""
        heapq.heappush(self._reads, (index, request))

    def fail_pending(self) -> None:
        """Fail all requests that still wait for an entry to be applied, because this node stops."""
        for request in self.requests.values():
            self.complete(RequestResult(request, RequestOutcome.UNKNOWN, Refusal.STOPPED))
        self.requests.clear()
        self._refuse_reads(Refusal.STOPPED)

    def _refuse_reads(self, refusal: Refusal) -> None:
        for _, request in self._reads:
            self.refuse(request, refusal)
        self._reads.clear()

    def on_persisted(self, token: int) -> None:
        self._disk_heard_at = self.now
        self._effects.extend(self.durability.on_persisted(token))

    def flush(self) -> list[Effect]:
        """Return the effects of the current input, in order."""
        if self._vote_is_dirty or self.durability.written_index < self.log.last_index:
            self._persist()
        if self._outgoing:
            for send, log in self._outgoing:
                # `hold` returns True if it keeps the message back; `on_persisted` then releases it.
                if not self.durability.hold(send, log=log):
                    self._effects.append(send)
            self._outgoing.clear()
        if self.applied_index < self.commit_index or self._reads:
            self._apply()
        effects, self._effects = self._effects, []
        return effects

    def _persist(self) -> None:
        first, last = LogIndex(self.durability.written_index + 1), self.log.last_index
        if first > last and not self._vote_is_dirty:
            return
        entries = self.log.entries(first, last)
        self._effects.append(Persist(self._issue(last), self.term, self.voted_for, entries))

    def _issue(self, upto: LogIndex) -> int:
        """Return the token of a new write, which stores the log up to `upto` and the current vote."""
        if not self.durability.is_writing:
            self._disk_heard_at = self.now
        token = self.durability.issue(upto, vote=self._vote_is_dirty)
        self._vote_is_dirty = False
        return token

    def _apply(self) -> None:
        """Emit the next batch of committed entries, complete the reads that it unblocks, and check for a snapshot."""
        if self._waits_for_snapshot:
            return
        # What is committed is on the disks of a majority; ours may be the slowest. Dissertation section 10.2.1.
        upto = self.commit_index
        if self.applied_index < upto:
            # Apply one bounded batch, however far we are behind: a vote request may arrive meanwhile.
            # The second `upto` is `entries_max`, and never binds: only the bytes limit a batch.
            entries = self.log.batch(LogIndex(self.applied_index + 1), upto, self.settings.apply_bytes_max, upto)
            requests = {}
            if self.requests:
                requests = {it.index: self.requests.pop(it.index) for it in entries if it.index in self.requests}
            self._effects.append(Apply(entries, requests))
            self.applied_index = entries[-1].index
        while self._reads and self._reads[0][0] <= self.applied_index:
            index, request = heapq.heappop(self._reads)
            self.complete(RequestResult(request, RequestOutcome.DONE, leader=self.leader, index=index))
        self.snapshot_if_grown()

    # -- snapshots of our own state machine

    def take_snapshot(self) -> None:
        """Request a snapshot of the applied state, unless one is in progress or nothing new was applied."""
        index = self.applied_index
        if self._pending_snapshot_index or index <= self.log.snapshot.index:
            return
        term = self.log.term_at(index)
        assert term is not None, (index, self.log.base_index)
        self._pending_snapshot_index = index
        self.emit(TakeSnapshot(index, term, self.log.configuration_at(index)))

    def on_snapshot_taken(self, index: LogIndex, size: int, digest: bytes) -> Snapshot | None:
        """Compact the log, and return the new snapshot; None if a snapshot from the leader has superseded it."""
        if index != self._pending_snapshot_index:
            return None
        self._pending_snapshot_index, self._snapshot_from = LogIndex(0), index
        snapshot = self.log.snapshot_at(index, size, digest)
        self.log.compact(snapshot, self.settings.trailing_entries, self.settings.trailing_bytes)
        return snapshot

    def on_snapshot_failed(self, index: LogIndex) -> None:
        """Retry only after the log has grown as much again, because an immediate retry does not help a full disk."""
        if index == self._pending_snapshot_index:
            self._pending_snapshot_index, self._snapshot_from = LogIndex(0), self.applied_index

    def snapshot_if_grown(self) -> None:
        """Request a snapshot if enough was applied since the last one."""
        first = LogIndex(self._snapshot_from + 1)
        applied_bytes = self.log.bytes_between(first, self.applied_index)
        if (
            self.applied_index - self._snapshot_from >= self.settings.snapshot_after_entries
            or applied_bytes >= self.settings.snapshot_after_bytes
            or (
                applied_bytes >= self.settings.snapshot_small_after_bytes
                and applied_bytes >= 4 * self.log.snapshot.size
            )
        ):
            self.take_snapshot()
