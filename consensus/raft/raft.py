"""The Raft core of one member: its roles, and the transitions between them.

The problem: a few nodes hold copies of a log; some of them fail, messages are lost, late, doubled and out of order;
what was once answered as done must stay done. Raft (Ongaro, "Consensus: Bridging Theory and Practice", 2014) elects
one leader a term, lets only that one append, and calls an entry committed when a majority holds it. Five properties
(figure 3.2) carry the proof, and the tests check them after every step: at most one leader a term; leaders only
append; logs that agree on an entry agree on all before it; a leader holds everything committed before its term; and
no two state machines apply different entries at one index.

Where to look: the voters are in `configuration` and `quorum`; when to ask for votes in `election_timer`;
what a leader does in `leadership`, how it sends in `replication` and `progress`; what waits for the disk in
`durability`; reads in `reads`; snapshots in `snapshots`; one change of members in `membership`; a follower's answers in
`follower`; an idle group in `quiescence`. This module holds the roles, and how one becomes another.

Where we go beyond the dissertation or depart from it, and why:

- A PreVote (section 9.6) and the refusal to vote while a leader is heard (section 4.2.3) come always, and a leader
  steps down without a majority (section 6.2): a node cut off for a while disturbs no member when it comes back.
- A follower whose connection to the leader ends forgets it at once (`election_timer`); the others then do not refuse.
- Writes are asynchronous, at the leader and at followers (section 10.2 has the leader's half); see `durability`.
- An idle group quiesces: most heartbeats stop, and a silent leader is replaced as soon as ever (`quiescence`).
- A witness votes and holds no data (`replication`).
- Configurations take effect when appended, as in the dissertation, and every change of voters is joint.
- A voter whose removal is not committed campaigns (section 4.2.2), but only after it has refused an older log.
- A node whose disk lost its newest entries (`Durable.floor`) takes part without a vote until it has them back.
- A node whose disk failed stops for good: what it holds in memory can no longer be made durable.

The driver's duties, in order:

1. Build the core from what the disk holds. Never start a node with another's disk, nor without what it had.
2. For each input call `handle(input, now)`, with a clock that never goes back and counts suspended time if it can,
   and carry out the effects in their order. `Send` may fail. `Persist`, `StoreChunk` and `Restore` go to the storage
   thread, which carries them out in order and may share one fsync among several; give `Persisted` with the last token
   done. Not before the fsync returned; and if it fails, `PersistFailed`, and nothing more is written in this process.
3. `Apply` entries of kind COMMAND in order, and answer the requests named in it with their results. Once a `Restore` is
   on the disk, load its snapshot and give `Restored`: until then neither an `Apply` nor a read comes.
4. Carry out a read when its `RequestResult` is DONE, against the state machine as it is then or later.
5. Keep the files of a snapshot while `ReadChunk`s ask for it; when it is gone, say so with `data=None`.
6. Call `handle(Tick(), now)` when `next_deadline()` has come; ask for it again after every input.
7. Give `ConnectionLost` for every connection that ended, also if the peer was back at once: it may have started anew.
8. Messages are checked with `messages.validation_error` (`decode` does) before they come in here.
"""

import math
import random
from collections.abc import Callable, Sequence
from typing import assert_never

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.election_timer import ElectionTimer
from fdn.consensus.raft.follower import Follower
from fdn.consensus.raft.interface import (
    Cause,
    ChangeMembers,
    ChunkRead,
    ClockJumped,
    Compact,
    ConnectionLost,
    Durable,
    Effect,
    Input,
    Persisted,
    PersistFailed,
    Propose,
    RaftRole,
    RaftStatus,
    Read,
    Received,
    Refusal,
    RequestOutcome,
    RequestResult,
    Restored,
    SnapshotFailed,
    SnapshotTaken,
    SnapshotWanted,
    Tick,
    TransferLeadership,
)
from fdn.consensus.raft.leadership import Leadership
from fdn.consensus.raft.log import Log
from fdn.consensus.raft.messages import (
    TERM_LEAP_MAX,
    AppendEntries,
    AppendEntriesReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    Unquiesce,
)
from fdn.consensus.raft.quorum import VoteResult, vote_result
from fdn.consensus.raft.reads import ForwardedReads, PendingRead
from fdn.consensus.raft.settings import RaftSettings
from fdn.consensus.raft.state import RaftState

__all__ = ("Raft",)


class Raft:
    """One member of a group. The module docstring lists the driver's duties.

    Args:
        me: Our node id, as configurations name it.
        durable: The state on our disk.
        settings: Timers and limits.
        rng: The random number generator for election timeouts.
        now: Monotonic seconds.

    Attributes:
        new_stamp: Returns the data of a leader's first entry; see `fdn.consensus.raft.lineage`.
    """

    def __init__(self, me: NodeId, durable: Durable, settings: RaftSettings, rng: random.Random, now: float) -> None:
        self._configured = settings
        self._state = RaftState(me, durable, settings, rng, now)
        self._timer = ElectionTimer(settings, rng, now)
        if self._state.configuration.voters == (me,):
            self._timer.deadline = now  # no other member to wait for
        self._leadership: Leadership | None = None
        self._forwarded = ForwardedReads(settings.election_timeout_s, rng)
        self._follower = Follower(self._state)
        # The replies in the current PreVote or election: whether each voter has granted its vote.
        self._votes: dict[NodeId, bool] = {}
        self._unreachable: set[NodeId] = set()  # peers whose connection ended, with no message since
        # the last leader that disconnected, and its term
        self._lost_leader: tuple[NodeId | None, Term] = (None, Term(0))
        self._refused_pre_votes: dict[NodeId, PreVote] = {}  # PreVotes refused since the leader's last message
        # We may have granted a lease just before we stopped. Term 0 never had a leader.
        self._promised_until = now + settings.lease_s if durable.term else now
        # The request and target of a transfer that outlived our leadership. `_set_leader` completes it.
        self._pending_transfer: tuple[int, NodeId] | None = None
        self._acknowledged: dict[NodeId, tuple[Term, LogIndex]] = {}  # as of the end of our last leadership
        self._elections = 0
        self._ignored = 0
        # The default, `bytes`, returns an empty stamp.
        self.new_stamp: Callable[[], bytes] = bytes

    # -- what the driver calls

    def handle(self, item: Input, now: float) -> list[Effect]:
        """Handle one input. Return the effects that the driver must carry out, in order."""
        state = self._state
        state.now = now
        if state.role is RaftRole.STOPPED:
            self._refuse_as_stopped(item)
            return state.flush()
        match item:
            case Received():
                self._on_message(item.sender, item.message)
            case Persisted():
                self._on_persisted(item.token)
            case Propose():
                self._on_propose(item)
            case Read():
                self._on_read(item)
            case Tick():
                self._on_tick()
            case Restored():
                state.on_restored(item.index)
            case ConnectionLost():
                self._on_connection_lost(item)
            case ChangeMembers():
                if self._leadership is None:
                    state.refuse(item.request, Refusal.NOT_LEADER)
                else:
                    self._leadership.change(item)
            case TransferLeadership():
                if self._leadership is None:
                    state.refuse(item.request, Refusal.NOT_LEADER)
                else:
                    self._leadership.transfer(item)
            case ChunkRead():
                if self._leadership is not None:
                    self._leadership.on_chunk_read(item)
            case SnapshotTaken():
                snapshot = state.on_snapshot_taken(item.index, item.size, item.digest)
                if snapshot is not None:
                    state.emit(Compact(snapshot))
                    state.snapshot_if_grown()
            case SnapshotWanted():
                state.take_snapshot()
            case SnapshotFailed():
                state.on_snapshot_failed(item.index)
            case ClockJumped():
                # A lease that we granted may last longer than we think, and our own lease may end earlier.
                self._promised_until = max(self._promised_until, now + state.settings.lease_s)
                if self._leadership is not None:
                    self._leadership.void_lease()
            case PersistFailed():
                self._stop(item.cause, item.reason)
            case _:
                assert_never(item)
        self._settle()
        return state.flush()

    def campaign_at(self, now: float) -> None:
        """Start an election at the next tick. The bootstrapper of a group does so, as it has no leader to wait for."""
        self._timer.deadline = now

    def extend_timeouts(self, extra_s: float) -> None:
        """Add `extra_s` to the timeouts for an election, or a silent leader, majority or disk. Leases do not change."""
        self._state.extra_timeout_s = extra_s

    def follow_round_trip(self, round_trip_s: float) -> RaftSettings:
        """Adapt the timeouts to the longest round trip to a voter, and return the settings in force.

        Members may differ in their timeouts. A lease rests only on `lease_s`, which each heartbeat carries.
        """
        settings = self._state.settings = self._configured.for_round_trip(round_trip_s)
        self._timer.retime(settings)
        self._forwarded.timeout_s = settings.election_timeout_s
        return settings

    def next_deadline(self) -> float | None:
        """Return when `Tick` is due, or None if no timer is running."""
        state = self._state
        if state.role is RaftRole.STOPPED:
            return None
        if state.is_behind:
            return state.now
        deadline = self._forwarded.deadline
        if self._leadership is not None:
            deadline = min(deadline, self._leadership.next_deadline())
        elif state.leader is not None or state.may_campaign:
            deadline = min(deadline, self._election_at())
        return None if math.isinf(deadline) else deadline

    @property
    def urgent_deadline(self) -> float:
        """The part of a leader's `next_deadline` that an input can move before the next heartbeat."""
        state = self._state
        if state.is_behind:
            return state.now
        return math.inf if self._leadership is None else self._leadership.deferred_until

    @property
    def uncommitted(self) -> int:
        """The number of entries that are not known to be committed."""
        return self._state.log.last_index - self._state.commit_index

    @property
    def is_behind(self) -> bool:
        """Whether `Tick` is due because there is more to be applied."""
        return self._state.is_behind

    @property
    def is_quiescent(self) -> bool:
        """Whether the group is idle, so that a message to a member may stay without a reply for long."""
        return self._timer.is_quiescent if self._leadership is None else self._leadership.is_quiescent

    @property
    def role(self) -> RaftRole:
        """The current role. Like `leader` and `configuration`, it is much cheaper than `status`."""
        return self._state.role

    @property
    def leader(self) -> NodeId | None:
        return self._state.leader

    @property
    def configuration(self) -> Configuration:
        return self._state.log.configuration

    @property
    def term(self) -> Term:
        """The current term."""
        return self._state.term

    @property
    def log(self) -> Log:
        """The log, for reading only."""
        return self._state.log

    @property
    def is_impaired(self) -> bool:
        """Whether the log is still below `Durable.floor`."""
        return self._state.is_impaired

    @property
    def disk_silent_since(self) -> float:
        """Since when the disk has finished none of its pending writes; infinity while none is pending."""
        return self._state.disk_silent_since

    def acknowledged(self) -> dict[NodeId, tuple[Term, LogIndex]]:
        """Return, for each member, the last committed entry that it acknowledged during our latest leadership."""
        return self._acknowledged if self._leadership is None else self._leadership.acknowledged()

    def status(self) -> RaftStatus:
        """Return this member's Raft status."""
        state = self._state
        return RaftStatus(
            role=state.role,
            term=state.term,
            leader=state.leader,
            voted_for=state.voted_for,
            configuration=state.configuration,
            first_index=LogIndex(state.log.base_index + 1),
            last_index=state.log.last_index,
            stable_index=state.durability.stable_index,
            commit_index=state.commit_index,
            applied_index=state.applied_index,
            snapshot_index=state.log.snapshot.index,
            peers=self._leadership.peers() if self._leadership is not None else {},
            history=tuple(state.history),
            elections=self._elections,
            messages_ignored=self._ignored,
        )

    def entries(self) -> tuple[Entry, ...]:
        """The log that is in memory, for tools and tests."""
        log = self._state.log
        return log.entries(LogIndex(log.base_index + 1), log.last_index)

    # -- inputs

    def _on_persisted(self, token: int) -> None:
        self._state.on_persisted(token)
        # A candidate's own vote counts only once it is on disk.
        if self._state.role is RaftRole.CANDIDATE and self._state.is_vote_stable:
            self._on_vote(self._state.me, True)

    def _on_propose(self, item: Propose) -> None:
        if self._leadership is not None:
            self._leadership.propose(item.proposals)
            return
        for proposal in item.proposals:
            self._state.refuse(proposal.request, Refusal.NOT_LEADER)

    def _on_read(self, item: Read) -> None:
        state = self._state
        if self._leadership is not None:
            self._leadership.read(PendingRead(item.request), item.lease)
        elif state.leader is None or state.is_witness:
            detail = "a witness holds no data" if state.is_witness else "no leader is known"
            state.refuse(item.request, Refusal.NOT_LEADER, detail)
        elif len(self._forwarded) + state.reads_count >= state.settings.reads_max:
            state.refuse(item.request, Refusal.OVERLOADED, f"reads_max={state.settings.reads_max} reads wait")
        else:
            self._forwarded.add(item.request, item.lease)

    def _on_connection_lost(self, item: ConnectionLost) -> None:
        state = self._state
        if item.peer in state.configuration.members:
            self._unreachable.add(item.peer)
        if self._leadership is not None:
            self._leadership.on_connection_lost(item.peer)
        elif item.peer == state.leader:
            if state.is_behind:  # as after a restart: as leader, we would stall every request while catching up
                # A rank behind every other voter's: we campaign last.
                self._timer.rank = len(state.configuration.voters)
            self._timer.on_connection_lost(state.now)
            self._lost_leader = (item.peer, state.term)
            self._become_follower(state.term, None, Cause.CONNECTION_LOST, item.peer, item.detail)
            refused, self._refused_pre_votes = self._refused_pre_votes, {}
            for node, pre_vote in refused.items():  # these nodes noticed the loss first, and need not retry
                self._on_pre_vote(node, pre_vote)
        elif state.role is RaftRole.CANDIDATE:
            self._tally_votes()

    def _election_at(self) -> float:
        is_extended = (self._state.leader is not None or self._timer.has_voted) and not self._timer.is_quiescent
        return self._timer.deadline + (self._state.extra_timeout_s if is_extended else 0.0)

    def _unquiesce(self) -> None:
        """End the quiescence, if any, because the leader may have failed. A follower notifies all other members."""
        state = self._state
        if self._leadership is not None:
            self._leadership.unquiesce()
        elif self._timer.is_quiescent:
            self._timer.unquiesce(state.now, len(state.configuration.voters))
            for node in sorted(state.configuration.members - {state.me}):
                state.send(node, Unquiesce(state.term))

    def _on_tick(self) -> None:
        state = self._state
        if self._leadership is not None:
            self._leadership.on_tick()
        elif state.now >= self._election_at():
            self._on_election_timeout()
        if state.now >= self._forwarded.deadline:
            for request in self._forwarded.take_all():
                state.refuse(request, Refusal.NO_ANSWER, f"from {state.leader}; read again")

    def _settle(self) -> None:
        """Finish an input: let the leadership commit, send or resign; as a follower, forward the waiting reads."""
        state = self._state
        if self._leadership is not None:
            self._leadership.settle()
            resignation = self._leadership.resignation
            if resignation is not None:
                self._become_follower(state.term, None, resignation.cause, None, resignation.detail)
        elif state.leader is not None:
            read_index_request = self._forwarded.next_request(state.now)
            if read_index_request is not None:
                state.send(state.leader, ReadIndex(state.term, *read_index_request))

    # -- messages

    def _on_message(self, sender: NodeId, message: Message) -> None:
        state = self._state
        self._unreachable.discard(sender)
        if message.term == state.term and not isinstance(message, _ELECTION_MESSAGES):
            # The usual case: a message of the current term. It is counted if `_dispatch` has ignored it.
            self._ignored += not self._dispatch(sender, message)
            return
        if message.term - state.term > TERM_LEAP_MAX:
            self._ignored += 1
            return
        # The sender campaigns, or is in another term. A node that has missed its own removal may do so for ever.
        if sender in state.configuration.members:
            self._unquiesce()
        if isinstance(message, PreVote):
            self._on_pre_vote(sender, message)
            return
        if isinstance(message, PreVoteReply) and message.granted:
            if state.role is RaftRole.PRE_CANDIDATE and message.term == state.term + 1:
                self._on_vote(sender, True)
            return
        if isinstance(message, RequestVote) and not message.transfer and self._is_bound_to_leader(sender):
            self._ignored += 1  # we have a leader, whose next append will reach the candidate
            return
        if message.term < state.term:
            self._on_stale(sender, message)
            return
        if message.term > state.term:
            leader = sender if isinstance(message, _FROM_LEADER) else None
            detail = f"{type(message).__name__} of term {message.term}, ours was {state.term}"
            self._become_follower(message.term, leader, Cause.HIGHER_TERM, sender, detail)
        if not self._dispatch(sender, message):
            self._ignored += 1

    def _dispatch(self, sender: NodeId, message: Message) -> bool:
        """Handle a message of the current term. Return False if it was ignored."""
        state = self._state
        if isinstance(message, _TO_LEADER):
            return self._leadership is not None and self._leadership.on_message(sender, message)
        if isinstance(message, _FROM_LEADER):
            return self._on_leader_message(sender, message)
        match message:
            case RequestVote():
                self._on_request_vote(sender, message)
            case RequestVoteReply():
                if state.role is not RaftRole.CANDIDATE:
                    return False
                self._on_vote(sender, message.granted)
            case PreVoteReply():  # a refusal
                if state.role is not RaftRole.PRE_CANDIDATE:
                    return False
                self._on_vote(sender, False)
            case TimeoutNow():
                if state.role is not RaftRole.FOLLOWER or state.leader != sender or not state.may_campaign:
                    return False
                self._campaign(Cause.TRANSFER, by=sender)
            case ReadIndexReply():
                self._follower.on_committed(message.index)
                for request in self._forwarded.on_reply(message.context):
                    state.complete_when_applied(message.index, request)
            case Unquiesce():
                self._unquiesce()
            case _:
                return False
        return True

    def _on_stale(self, sender: NodeId, message: Message) -> None:
        """Handle a message of an earlier term.

        Our term in the reply makes a leader step down, or a candidate catch up.
        """
        state = self._state
        match message:
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                # Only the term matters here; round 0 confirms no heartbeat.
                state.send(sender, HeartbeatReply(state.term, 0, state.settings.priority))
            case RequestVote():
                state.send(sender, RequestVoteReply(state.term, False))
            case PreVoteReply() if state.role is RaftRole.PRE_CANDIDATE:
                self._on_vote(sender, False)  # a voter that is behind us may refuse, too
            case _:
                self._ignored += 1

    # -- elections

    def _is_bound_to_leader(self, requester: NodeId) -> bool:
        """Return whether this node refuses to elect another: it leads, hears a leader, or has promised a lease."""
        state = self._state
        if requester == state.leader:
            return False  # the leader has restarted
        if state.role is RaftRole.LEADER or state.now < self._promised_until:
            return True
        return state.leader is not None and self._timer.has_recent_leader(state.now)

    def _on_pre_vote(self, sender: NodeId, message: PreVote) -> None:
        state = self._state
        is_up_to_date = state.log.is_up_to_date(message.last_index, message.last_term)
        state.blocks_election |= not is_up_to_date
        granted = is_up_to_date and self._could_vote(sender, message.term) and not state.is_impaired
        if granted and self._is_bound_to_leader(sender):
            granted = False
            if sender in state.configuration.members:
                self._refused_pre_votes[sender] = message
        if granted and self._leadership is None:
            ours = (state.log.last_term, state.log.last_index, state.me)
            has_sent_pre_vote = state.role is RaftRole.PRE_CANDIDATE
            # Of two rival pre-candidates, the one with the lesser (last term, last index, node id) yields.
            if not has_sent_pre_vote or (message.last_term, message.last_index, sender) > ours:
                self._timer.yield_to_other(state.now, has_sent_pre_vote=has_sent_pre_vote)
        state.send(sender, PreVoteReply(message.term if granted else state.term, granted))

    def _could_vote(self, candidate: NodeId, term: Term) -> bool:
        """Return whether our vote in `term` is still free, or already given to `candidate`."""
        state = self._state
        if term != state.term:
            return term > state.term
        return state.voted_for == candidate or (state.voted_for is None and state.leader is None)

    def _on_request_vote(self, sender: NodeId, message: RequestVote) -> None:
        state = self._state
        granted = (
            self._could_vote(sender, message.term)
            and not state.is_impaired
            and state.log.is_up_to_date(message.last_index, message.last_term)
        )
        if granted:
            if state.voted_for is None:
                state.set_term(state.term, sender)
            self._timer.restart(state.now, has_voted=True)
        state.send(sender, RequestVoteReply(state.term, granted))

    def _on_election_timeout(self) -> None:
        state = self._state
        if self._timer.is_quiescent:
            self._unquiesce()
        elif not state.may_campaign:
            self._timer.restart(state.now)
            if state.leader is not None:
                self._become_follower(state.term, None, Cause.ELECTION_TIMEOUT)
        elif state.now < self._promised_until:
            self._timer.deadline = self._promised_until
        else:
            self._pre_campaign()

    def _pre_campaign(self) -> None:
        state = self._state
        if state.role is not RaftRole.PRE_CANDIDATE:
            # The cause is only reported: if a lost connection made us forget the leader, name that and not the timeout.
            is_lost = state.history[-1].cause is Cause.CONNECTION_LOST
            cause = Cause.CONNECTION_LOST if is_lost else Cause.ELECTION_TIMEOUT
            self._votes = {state.me: True}
            self._become(RaftRole.PRE_CANDIDATE, cause)
        self._timer.retry(state.now)
        pre_vote = PreVote(Term(state.term + 1), state.log.last_index, state.log.last_term)
        for node in self._other_voters():
            if self._votes.get(node) is not True:
                state.send(node, pre_vote)
        self._tally_votes()

    def _campaign(self, cause: Cause, by: NodeId | None = None) -> None:
        state = self._state
        self._elections += 1
        state.stamp = self.new_stamp()
        state.durability.drop_candidacy()  # requests of an earlier campaign may still wait for the disk
        state.set_term(Term(state.term + 1), state.me)
        self._votes = {}  # our own vote counts once it is on disk
        self._timer.restart(state.now, has_voted=True)
        self._become(RaftRole.CANDIDATE, cause, by)
        transfer = cause is Cause.TRANSFER
        request_vote = RequestVote(state.term, state.log.last_index, state.log.last_term, transfer)
        for node in self._other_voters():
            # The request is sent once our vote is on disk, and with it our whole current log. Otherwise a vote that was
            # granted because of an entry could outlive that entry.
            state.send(node, request_vote)

    def _other_voters(self) -> list[NodeId]:
        configuration = self._state.configuration
        return sorted({*configuration.voters, *configuration.outgoing} - {self._state.me})

    def _on_vote(self, voter: NodeId, granted: bool) -> None:
        self._votes[voter] = granted
        self._tally_votes()

    def _tally_votes(self) -> None:
        """Count the votes so far, and move on if the PreVote or the election is decided."""
        state = self._state
        result = vote_result(state.configuration, self._votes)
        if result is VoteResult.WON:
            if state.role is RaftRole.CANDIDATE:
                self._become_leader()
            # A won PreVote starts no campaign while we yield to another candidate.
            elif state.now >= self._timer.yields_until:
                self._campaign(Cause.PRE_VOTE_WON)
        elif state.role is RaftRole.CANDIDATE:
            # Disconnected voters are unlikely to reply. If we cannot win without them, do not wait for the timeout.
            silent = {node: False for node in self._unreachable if node not in self._votes}
            if vote_result(state.configuration, {**self._votes, **silent}) is VoteResult.LOST:
                # The last role change began this campaign, so the difference is the campaign's duration.
                self._timer.on_split(state.now, state.now - state.history[-1].at)
                self._become_follower(state.term, None, Cause.ELECTION_LOST, None, self._describe_votes())

    def _describe_votes(self) -> str:
        granted = sorted(node for node, vote in self._votes.items() if vote)
        refused = sorted(node for node, vote in self._votes.items() if not vote)
        return f"granted by {', '.join(granted) or 'nobody'}, refused by {', '.join(refused) or 'nobody'}"

    # -- roles

    def _become(self, role: RaftRole, cause: Cause, by: NodeId | None = None, detail: str = "") -> None:
        """Become a pre-candidate, a candidate or the leader."""
        state = self._state
        state.role = role
        self._set_leader(state.me if role is RaftRole.LEADER else None)
        state.report_change(cause, by, detail)

    def _become_leader(self) -> None:
        state = self._state
        self._become(RaftRole.LEADER, Cause.ELECTED, None, self._describe_votes())
        self._leadership = Leadership(state, self._unreachable)

    def _become_follower(
        self, term: Term, leader: NodeId | None, cause: Cause, by: NodeId | None = None, detail: str = ""
    ) -> None:
        state = self._state
        before = (state.role, state.term, state.leader)
        if term > state.term:
            state.set_term(term, None)
        state.role = RaftRole.FOLLOWER
        state.durability.drop_candidacy()
        self._end_leadership()
        self._set_leader(leader)
        if (state.role, state.term, state.leader) != before:
            state.report_change(cause, by, detail)

    def _end_leadership(self) -> None:
        if self._leadership is not None:
            self._state.leader = None
            self._acknowledged = self._leadership.acknowledged()
            self._pending_transfer = self._leadership.close()
            self._leadership = None
            self._timer.restart(self._state.now)

    def _set_leader(self, leader: NodeId | None) -> None:
        """Set the leader, and notify the requests that wait for a new one."""
        state = self._state
        changed = leader != state.leader
        state.leader = leader
        if changed:
            state.blocks_election = False
            for request in self._forwarded.take_all():
                state.refuse(request, Refusal.NO_ANSWER, "the leader changed; read again")
        if self._pending_transfer is not None and (leader is not None or state.role is not RaftRole.FOLLOWER):
            request, target = self._pending_transfer
            self._pending_transfer = None
            outcome = RequestOutcome.DONE if leader == target else RequestOutcome.UNKNOWN
            state.complete(RequestResult(request, outcome, leader=leader))

    def _stop(self, cause: Cause, detail: str, by: NodeId | None = None) -> None:
        """Stop taking part for good. Messages that wait for the disk are never sent."""
        state = self._state
        state.role = RaftRole.STOPPED
        self._end_leadership()
        self._set_leader(None)
        state.fail_pending()
        state.report_change(cause, by, detail)

    def _refuse_as_stopped(self, item: Input) -> None:
        match item:
            case Propose():
                requests: Sequence[int] = [it.request for it in item.proposals]
            case Read() | ChangeMembers() | TransferLeadership():
                requests = [item.request]
            case _:
                requests = []
        why = self._state.history[-1]
        for request in requests:
            self._state.refuse(request, Refusal.STOPPED, f"{why.cause.value}: {why.detail}")

    def _on_leader_message(self, sender: NodeId, message: AppendEntries | Heartbeat | InstallSnapshot) -> bool:
        """Handle a leader's message of the current term. Return False if it was ignored."""
        state = self._state
        if state.role is RaftRole.LEADER or state.leader not in (None, sender):
            return False  # Raft never has two leaders in one term
        # Follow the sender, unless it is the leader that was just lost. Its message may then predate the loss, and is
        # only handled.
        if state.now >= self._timer.stale_messages_until or (sender, state.term) != self._lost_leader:
            if state.role is not RaftRole.FOLLOWER or state.leader is None:
                self._become_follower(state.term, sender, Cause.LEADER_HEARD, sender)
            if isinstance(message, Heartbeat):
                self._timer.rank = message.rank
            self._timer.on_leader(state.now, len(state.log.configuration.voters))
            if isinstance(message, Heartbeat) and message.pause_s:
                self._timer.quiesce(state.now, message.pause_s)
            self._refused_pre_votes.clear()
        match message:
            case Heartbeat():
                self._promised_until = max(self._promised_until, state.now + message.lease_s)
                self._follower.on_heartbeat(sender, message)
            case AppendEntries():
                if not self._follower.on_append(sender, message):
                    detail = f"at or below the committed index {state.commit_index}"
                    self._stop(Cause.LOG_CONTRADICTED, detail, sender)
            case InstallSnapshot():
                self._follower.on_install_snapshot(sender, message)
            case _:
                assert_never(message)
        return True


# These need the checks in `_on_message` even when they carry the current term.
_ELECTION_MESSAGES = (PreVote, PreVoteReply, RequestVote)
_TO_LEADER = (AppendEntriesReply, HeartbeatReply, InstallSnapshotReply, ReadIndex)
_FROM_LEADER = (AppendEntries, Heartbeat, InstallSnapshot)
