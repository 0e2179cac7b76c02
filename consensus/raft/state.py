"""The Raft state that all roles share, and the effects of the current input.

Roles come and go; term, vote, log, commit index and the promises to leaders stay. The parts of the core (`raft`,
`leadership`, `replication`) share one `State`, change it through these methods, and `flush` turns what changed into
effects: one write for all of it, and each message either now or when what it says is on the disk.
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
    Changed,
    Durable,
    Effect,
    Persist,
    RaftRole,
    Refusal,
    RequestOutcome,
    RequestResult,
    Restore,
    Send,
    StoreChunk,
    TakeSnapshot,
)
from fdn.consensus.raft.log import Log
from fdn.consensus.raft.messages import Entry, Message, Snapshot
from fdn.consensus.raft.settings import RaftSettings

__all__ = ("State",)


class State:
    """One member's term, vote, log and commit index, and its pending effects.

    Attributes:
        now: Of the input at hand.
        blocks_election: Whether a candidate with an older log has asked us since we last knew a leader.
        commit_index: What a majority holds, as far as we know.
        applied_index: What was handed over with `Apply`.
        requests: Proposals of this node that wait, by the index of their entry.
    """

    def __init__(self, me: NodeId, durable: Durable, settings: RaftSettings, chance: random.Random, now: float) -> None:
        self.me = me
        self.settings = settings
        self.chance = chance
        self.now = now
        self.patience_s = 0.0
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
        self.history: collections.deque[Changed] = collections.deque(maxlen=settings.history_count)
        self._floor = durable.floor
        self._effects: list[Effect] = []
        self._outgoing: list[tuple[Send, bool]] = []
        self._reads: list[tuple[LogIndex, int]] = []  # a heap: reads that wait until their index is applied
        self._vote_is_dirty = False
        self._disk_heard_at = now
        self._snapshot_asked = LogIndex(0)  # of the snapshot under way
        self._loading_index = LogIndex(0)  # of the snapshot that the state machine is to hold, and does not yet
        self._snapshot_from = self.log.snapshot.index  # growth is counted from here
        if self.is_impaired:
            # A vote may have been lost with the log. Voting for ourselves makes us refuse every other candidate.
            self.set_term(Term(max(self.term, self._floor[1])), me)
        self.note(Cause.STARTED)

    # -- what is so

    @property
    def configuration(self) -> Configuration:
        return self.log.configuration

    @property
    def is_impaired(self) -> bool:
        """Whether our disk lost entries that we may have answered for, and has not got them back yet."""
        index, term = self._floor
        return self.durability.stable_index < index or self.log.last_term < term

    @property
    def is_witness(self) -> bool:
        """Whether our log stands for entries whose data never came here. Only a new directory changes that."""
        return self.me in self.log.snapshot.configuration.witnesses

    @property
    def is_vote_stable(self) -> bool:
        """Whether term and vote are on the disk as they are."""
        return not self._vote_is_dirty and self.durability.is_vote_stable

    @property
    def disk_silent_since(self) -> float:
        """Since when the disk has finished nothing, though it should; infinity while it owes us nothing."""
        return self._disk_heard_at if self.durability.is_writing else math.inf

    @property
    def is_behind(self) -> bool:
        """Whether there is more to be applied at once."""
        return self.applied_index < self.commit_index and not self._waits_for_snapshot

    @property
    def _waits_for_snapshot(self) -> bool:
        """Whether the state machine does not hold the snapshot yet, which we are at already."""
        return self._loading_index > 0

    @property
    def reads_count(self) -> int:
        """Reads that wait until something is applied."""
        return len(self._reads)

    @property
    def disk_hangs_at(self) -> float:
        """From when a disk that finishes nothing counts as hanging."""
        return self.disk_silent_since + self.settings.disk_timeout_s + self.patience_s

    @property
    def may_campaign(self) -> bool:
        """Whether we would be of use as a leader.

        One whose disk hangs could not even keep its own vote, and one that still loads a snapshot could answer no
        request.
        """
        hangs = self.now >= self.disk_hangs_at
        is_able = not (hangs or self.is_impaired or self._waits_for_snapshot)
        return is_able and (self.configuration.may_lead(self.me) or (self.blocks_election and self._is_leaving))

    @property
    def _is_leaving(self) -> bool:
        """Whether the newest configuration takes our vote away, and may not be committed. Section 4.2.2."""
        index = self.log.configuration_index
        return index > self.commit_index and self.log.configuration_at(LogIndex(index - 1)).may_lead(self.me)

    # -- what changes

    def set_term(self, term: Term, voted_for: NodeId | None) -> None:
        assert (term > self.term) or (term == self.term and self.voted_for in (None, voted_for)) or self.is_impaired
        self.term, self.voted_for = term, voted_for
        self._vote_is_dirty = True

    def note(self, cause: Cause, by: NodeId | None = None, detail: str = "") -> None:
        """Tell that role, term or leader changed."""
        changed = Changed(self.role, self.term, self.leader, cause, self.now, by, detail)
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
        """Begin anew after a snapshot, which the state machine will hold before it is given anything more."""
        self.durability.on_truncate(LogIndex(self.commit_index + 1))
        self.log.restore(snapshot)
        self.commit_index = self.applied_index = self._loading_index = snapshot.index
        self._snapshot_asked, self._snapshot_from = LogIndex(0), snapshot.index
        for index in [index for index in self.requests if index <= snapshot.index]:
            self.answer(RequestResult(self.requests.pop(index), RequestOutcome.UNKNOWN, leader=self.leader))
        if self.is_witness:
            self._refuse_reads(Refusal.NOT_LEADER)  # there is nothing here to read
        token = self._issue(snapshot.index)
        self.emit(Restore(token, snapshot, self.term, self.voted_for))

    def on_restored(self, index: LogIndex) -> None:
        """The state machine holds a snapshot: the newest, or one that another has overtaken meanwhile."""
        if index == self._loading_index:
            self._loading_index = LogIndex(0)

    def store(self, snapshot: Snapshot, offset: int, data: bytes) -> None:
        """Write a piece of a snapshot. Term and log are written first, so that tokens stay in order."""
        self._persist()
        token = self._issue(self.durability.written_index)
        self.emit(StoreChunk(token, snapshot, offset, data))

    # -- what goes out

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def send(self, peer: NodeId, message: Message, *, log: bool = False) -> None:
        """Send once our term and vote are on the disk; with `log`, once our log is, too."""
        self._outgoing.append((Send(peer, message), log))

    def answer(self, answer: RequestResult) -> None:
        self._effects.append(answer)

    def refuse(self, request: int, refusal: Refusal, detail: str = "") -> None:
        self._effects.append(RequestResult(request, RequestOutcome.REFUSED, refusal, self.leader, detail=detail))

    def answer_when_applied(self, index: LogIndex, request: int) -> None:
        """A read: DONE as soon as `index` was handed over."""
        heapq.heappush(self._reads, (index, request))

    def abandon(self) -> None:
        """Fail all requests that still wait for an entry to be applied, because this node stops."""
        for request in self.requests.values():
            self.answer(RequestResult(request, RequestOutcome.UNKNOWN, Refusal.STOPPED))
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
        """Everything that is to be done now, in order."""
        if self._vote_is_dirty or self.durability.written_index < self.log.last_index:
            self._persist()
        if self._outgoing:
            for send, log in self._outgoing:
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
        """The token of a write that brings the log on the disk up to here, and our vote with it."""
        if not self.durability.is_writing:
            self._disk_heard_at = self.now
        token = self.durability.issue(upto, vote=self._vote_is_dirty)
        self._vote_is_dirty = False
        return token

    def _apply(self) -> None:
        if self._waits_for_snapshot:
            return
        # What is committed is on the disks of a majority; ours may be the slowest. Dissertation section 10.2.1.
        upto = self.commit_index
        if self.applied_index < upto:
            # No more of them at once, however far we are behind: we may be asked for our vote meanwhile.
            entries = self.log.batch(LogIndex(self.applied_index + 1), upto, self.settings.apply_bytes_max, upto)
            requests = {}
            if self.requests:
                requests = {it.index: self.requests.pop(it.index) for it in entries if it.index in self.requests}
            self._effects.append(Apply(entries, requests))
            self.applied_index = entries[-1].index
        while self._reads and self._reads[0][0] <= self.applied_index:
            index, request = heapq.heappop(self._reads)
            self.answer(RequestResult(request, RequestOutcome.DONE, leader=self.leader, index=index))
        self.snapshot_if_grown()

    # -- snapshots of our own state machine

    def take_snapshot(self) -> None:
        """Ask for one of what was applied, unless one is under way or there is nothing new."""
        index = self.applied_index
        if self._snapshot_asked or index <= self.log.snapshot.index:
            return
        term = self.log.term_at(index)
        assert term is not None, (index, self.log.base_index)
        self._snapshot_asked = index
        self.emit(TakeSnapshot(index, term, self.log.configuration_at(index)))

    def on_snapshot_taken(self, index: LogIndex, size: int, digest: bytes) -> Snapshot | None:
        """The snapshot, now the newest; None if the leader's overtook it."""
        if index != self._snapshot_asked:
            return None
        self._snapshot_asked, self._snapshot_from = LogIndex(0), index
        snapshot = self.log.snapshot_at(index, size, digest)
        self.log.compact(snapshot, self.settings.trailing_entries, self.settings.trailing_bytes)
        return snapshot

    def on_snapshot_failed(self, index: LogIndex) -> None:
        """Try again when as much has been applied once more: a full disk is not helped by trying at once."""
        if index == self._snapshot_asked:
            self._snapshot_asked, self._snapshot_from = LogIndex(0), self.applied_index

    def snapshot_if_grown(self) -> None:
        """Ask for a snapshot if enough was applied since the last one."""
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
