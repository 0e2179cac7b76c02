"""A Raft leader's work during one term. Its state is lost with the leadership, and safety does not depend on it.

A leader commits only entries of its own term by counting replicas; earlier entries are committed along with them
(dissertation section 3.6.2, figure 3.7). It steps down when it has not heard a majority for an election timeout, so
that its clients do not wait in vain (section 6.2).

Most input handlers only record what has happened. `Raft` calls `settle` after every input, which commits, confirms
reads and sends the appends.

A membership change takes each step only after the previous configuration is committed:

1. `change` adds the newcomers as learners, and `_on_match` follows their catch-up.
2. `_promote` appends the joint configuration. If the voters stay the same, it appends the final one at once.
3. `_advance_commit` appends the final configuration, and `_configure` notes its index in `_final_config_index`.
4. `_advance_commit` drops the removed members and completes the request. A leader without a vote then resigns.

Steps 3 and 4 also work without `_change`, because a new leader may inherit a joint configuration.
"""

import math
from collections.abc import Collection

import msgspec

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft import configuration
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import (
    Cause,
    ChangeMembers,
    ChunkRead,
    PeerStatus,
    Proposal,
    Refusal,
    RequestOutcome,
    RequestResult,
    TransferLeadership,
)
from fdn.consensus.raft.log import ENTRY_OVERHEAD_BYTES
from fdn.consensus.raft.membership import MemberChange, change_validation_error
from fdn.consensus.raft.messages import (
    AppendEntriesReply,
    Entry,
    EntryKind,
    HeartbeatReply,
    InstallSnapshotReply,
    Message,
    ReadIndex,
    ReadIndexReply,
    TimeoutNow,
)
from fdn.consensus.raft.quiescence import Quiescence
from fdn.consensus.raft.quorum import quorum_value
from fdn.consensus.raft.reads import HeartbeatRounds, LeaderReads, PendingRead
from fdn.consensus.raft.replication import Replication
from fdn.consensus.raft.state import RaftState

__all__ = ("Leadership", "Resignation")


class Resignation(msgspec.Struct, frozen=True):
    """Why a leader must step down."""

    cause: Cause
    detail: str


class _Transfer(msgspec.Struct):
    request: int
    target: NodeId
    deadline: float
    is_told: bool = False  # TimeoutNow has been sent


class Leadership:
    """One term of one leader.

    Attributes:
        resignation: Set when the leader must step down. The owner must then call `close`, and pass no further input.
    """

    def __init__(self, state: RaftState, unreachable: Collection[NodeId] = ()) -> None:
        self._state = state
        self._term = state.term  # `state.term` may be newer when this leadership is closed
        self.resignation: Resignation | None = None
        self._replication = Replication(state, unreachable)
        self._quiescence = Quiescence(state, self._replication)
        self._rounds = HeartbeatRounds()
        self._reads = LeaderReads()
        self._change: MemberChange | None = None
        self._transfer: _Transfer | None = None
        self._is_lease_revoked = False  # TimeoutNow was sent in this term, so its receiver may be elected at any time
        self._lease_wanted_until = -math.inf  # heartbeats request a lease only until this time
        self._heartbeat_at = state.now
        # The index of a final configuration that awaits its commit. A leader that was elected during its own removal
        # starts with one, so that it resigns once that removal is committed.
        self._final_config_index = None if state.configuration.is_voter(state.me) else state.log.configuration_index
        # The index of this leader's first entry. Once that is committed, the leader knows the true commit index.
        self._first_index = LogIndex(state.log.last_index + 1)
        # The first entry records the bootstrap configuration, if that has several voters and is not in the log yet.
        if state.settings.logs_first_voters and not state.log.configuration_index and state.configuration.voters[1:]:
            self._append(EntryKind.CONFIGURATION, configuration.encode(state.configuration))
        else:
            self._append(EntryKind.EMPTY, state.stamp)
        self._send_heartbeats()

    # -- the log

    def _append(self, kind: EntryKind, data: bytes = b"") -> LogIndex:
        index = LogIndex(self._state.log.last_index + 1)
        self._state.append([Entry(index, self._state.term, kind, data)])
        return index

    def propose(self, proposals: tuple[Proposal, ...]) -> None:
        state, settings = self._state, self._state.settings
        if self._transfer is not None:
            for it in proposals:
                state.refuse(it.request, Refusal.TRANSFERRING, f"to {self._transfer.target}; try again")
            return
        index = state.log.last_index
        # An entry counts towards `uncommitted_bytes_max` until it is both committed and on our own disk.
        safe = min(state.commit_index, state.durability.stable_index)
        uncommitted_bytes = state.log.bytes_between(LogIndex(safe + 1), index)
        entries = []
        for it in proposals:
            size = len(it.data)
            if size > settings.proposal_bytes_max:
                detail = f"{size} bytes exceed proposal_bytes_max={settings.proposal_bytes_max}"
                state.refuse(it.request, Refusal.TOO_LARGE, detail)
            elif uncommitted_bytes >= settings.uncommitted_bytes_max:
                bytes_max = settings.uncommitted_bytes_max
                detail = f"{uncommitted_bytes} bytes are not committed, uncommitted_bytes_max={bytes_max}"
                state.refuse(it.request, Refusal.OVERLOADED, detail)
            else:
                index = LogIndex(index + 1)
                uncommitted_bytes += size + ENTRY_OVERHEAD_BYTES
                entries.append(Entry(index, state.term, EntryKind.COMMAND, it.data))
                state.requests[index] = it.request
        state.append(entries)

    def _advance_commit(self) -> None:
        """Commit what a majority holds, if it is of our term. Then continue a membership change that waited for it."""
        state = self._state
        index = quorum_value(state.log.configuration, self._replication.match_index)
        if index <= state.commit_index or state.log.term_at(index) != state.term:
            return
        state.commit(index)
        self._replication.on_committed(index)
        # A membership change takes its next step only when the newest configuration is committed.
        if state.log.configuration_index > index:
            return
        if state.log.configuration.outgoing:
            self._configure(configuration.leave_joint(state.configuration))
        elif self._final_config_index is not None and self._final_config_index <= index:
            self._final_config_index = None
            self._replication.drop_removed()
            self._finish_change()
            if not state.configuration.is_voter(state.me):
                self._hand_over(Cause.REMOVED)

    # -- messages

    def on_message(self, sender: NodeId, message: Message) -> bool:
        """Handle a reply or a `ReadIndex` of the current term. Return False if the message was ignored."""
        if isinstance(message, ReadIndex):
            self.read(PendingRead(message.context, sender), message.lease)
            return True
        progress = self._replication.followers.get(sender)
        if progress is None:
            return False
        progress.heard_at = self._state.now
        progress.is_lost = False
        match message:
            case AppendEntriesReply():
                if self._replication.on_reply(sender, message) and self._change is not None:
                    self._on_match(sender, progress.match_index)
            case HeartbeatReply():
                progress.can_quiesce = message.can_quiesce
                # The `min` keeps a reply from confirming a round that has not begun.
                self._replication.on_heartbeat_reply(sender, min(message.round, self._rounds.newest), message.priority)
            case InstallSnapshotReply():
                self._replication.on_snapshot_reply(sender, message)
            case _:
                return False
        return True

    def on_connection_lost(self, peer: NodeId) -> None:
        if peer in self._replication.followers:
            self._replication.on_connection_lost(peer)
            self.unquiesce()

    def on_chunk_read(self, chunk: ChunkRead) -> None:
        self._replication.on_chunk_read(chunk)

    # -- reads

    def read(self, read: PendingRead, lease: bool) -> None:
        state = self._state
        if lease:
            self._lease_wanted_until = state.now + state.settings.lease_idle_s
        if len(self._reads) >= state.settings.reads_max:
            if read.origin is None:  # a forwarded read times out at its follower
                state.refuse(read.number, Refusal.OVERLOADED, f"reads_max={state.settings.reads_max} reads wait")
        elif lease and self._knows_commit_index() and state.now < self._lease_until():
            self._serve(state.commit_index, read)
        else:
            self._reads.add(read)

    def _knows_commit_index(self) -> bool:
        return self._state.commit_index >= self._first_index

    def _lease_until(self) -> float:
        if self._is_lease_revoked:
            return -math.inf
        return self._rounds.lease_until(self._quorum_round(), self._state.settings)

    def void_lease(self) -> None:
        """Void the lease until a later heartbeat round is answered."""
        self._rounds.void()

    def _quorum_round(self) -> int:
        """Return the newest heartbeat round that a majority has confirmed."""
        return quorum_value(self._state.configuration, self._round_of)

    def _round_of(self, node: NodeId) -> int:
        return self._rounds.newest if node == self._state.me else self._replication.followers[node].round

    def _serve(self, index: LogIndex, read: PendingRead) -> None:
        """Give a confirmed read its index: locally once that index is applied, or in a reply to the follower."""
        if read.origin is None:
            self._state.complete_when_applied(index, read.number)
        else:
            # The follower must apply `index` before it reads, so its entries must not wait.
            self._replication.cancel_deferral(read.origin)
            self._state.send(read.origin, ReadIndexReply(self._state.term, read.number, index))

    def _confirm_reads(self) -> None:
        """Serve the reads whose round a majority has confirmed.

        Begin a round for waiting reads, if none is in flight.
        """
        if not len(self._reads):
            return
        quorum_round = self._quorum_round()
        if self._reads.is_waiting and self._knows_commit_index() and quorum_round == self._rounds.newest:
            self._send_heartbeats()
            quorum_round = self._quorum_round()  # a sole voter needs no reply
        for index, read in self._reads.on_confirmed(quorum_round):
            self._serve(index, read)

    def _send_heartbeats(self) -> None:
        """Begin a heartbeat round, which also confirms the waiting reads and may extend the lease."""
        state = self._state
        self._rounds.forget_before(self._quorum_round())
        number = self._rounds.begin(state.now)
        if self._knows_commit_index():
            self._reads.on_round(number, state.commit_index)
        lease_s = state.settings.lease_s if state.now < self._lease_wanted_until else 0.0
        if not lease_s:
            self._rounds.void()
        ranks = self._replication.ranks()
        self._quiescence.on_round(number, ranks, is_idle=not lease_s and self._is_idle())
        # The rank is a follower's turn to campaign if this leader falls silent; -1 if it may not lead.
        self._replication.broadcast_heartbeat(
            number, lambda node: ranks.get(node, -1), lease_s, self._quiescence.pause_s
        )
        # Every round, also one begun for a read, postpones the next periodic heartbeat.
        self._heartbeat_at = self._quiescence.next_heartbeat_at()

    # -- quiescence

    @property
    def is_quiescent(self) -> bool:
        return self._quiescence.is_active

    def _is_idle(self) -> bool:
        """Return whether all entries are committed, and neither members nor leadership are changing."""
        state = self._state
        return state.commit_index == state.log.last_index and self._change is None and self._transfer is None

    def unquiesce(self) -> None:
        """Resume the usual heartbeats at once, if this leader is quiescent."""
        self._quiescence.on_activity()
        if self._quiescence.is_active:
            self._send_heartbeats()

    # -- membership changes

    def change(self, change: ChangeMembers) -> None:
        """Start a membership change, or refuse it. `fdn.consensus.raft.membership` describes the steps."""
        state = self._state
        current = state.configuration
        problem = change_validation_error(current, change)
        if problem is not None:
            state.refuse(change.request, Refusal.INVALID, problem)
        elif self._transfer is not None:
            state.refuse(change.request, Refusal.TRANSFERRING, f"to {self._transfer.target}; try again")
        elif self._change is not None or current.is_joint or not self._configuration_is_committed():
            state.refuse(change.request, Refusal.CHANGE_UNDER_WAY, "wait for it, then ask again")
        elif (change.voters, change.learners) == (frozenset(current.voters), frozenset(current.learners)):
            state.complete(
                RequestResult(change.request, RequestOutcome.DONE, leader=state.me, index=state.commit_index)
            )
        else:
            newcomers = (
                change.voters - frozenset(current.voters) - change.witnesses
            )  # a witness has no log to catch up on
            timeout_s = state.settings.catch_up_timeout_s
            self._change = MemberChange(change, newcomers, state.log.last_index, state.now, timeout_s)
            if newcomers - frozenset(current.learners):
                self._configure(configuration.with_learners(current, newcomers))
            for node in sorted(newcomers):
                if node in self._replication.followers:
                    self._on_match(node, self._replication.followers[node].match_index)

    def _configuration_is_committed(self) -> bool:
        """Return whether the latest configuration is committed, and this leader has committed an entry of its term.

        Before its first commit, a leader cannot know what earlier leaders left. This avoids the known bug in the
        membership changes of dissertation section 4.1.
        """
        return self._knows_commit_index() and self._state.log.configuration_index <= self._state.commit_index

    def _on_match(self, node: NodeId, match_index: LogIndex) -> None:
        assert self._change is not None
        state = self._state
        self._change.on_match(node, match_index, state.log.last_index, state.now, state.settings.election_timeout_s)

    def _promote(self) -> None:
        """Append the requested configuration, once the newcomers have caught up and are committed as learners."""
        change, state = self._change, self._state
        if change is None or change.is_catching_up or state.configuration.is_joint:
            return
        if self._configuration_is_committed():
            wanted = change.wanted
            self._configure(
                configuration.enter_joint(state.configuration, wanted.voters, wanted.learners, wanted.witnesses)
            )

    def _configure(self, after: Configuration) -> None:
        """Append a configuration, which is in force from then on."""
        index = self._append(EntryKind.CONFIGURATION, configuration.encode(after))
        self._replication.configure()
        change = self._change
        is_final = not after.is_joint and (change is None or not change.is_catching_up)
        self._final_config_index = index if is_final else None
        if self._transfer is not None and not after.may_lead(self._transfer.target):
            self._end_transfer(Refusal.INVALID, f"{self._transfer.target} votes no more")

    def _finish_change(self) -> None:
        if self._change is not None:
            request, self._change = self._change.wanted.request, None
            self._state.complete(
                RequestResult(
                    request, RequestOutcome.DONE, leader=self._state.me, index=self._state.log.configuration_index
                )
            )

    def _hand_over(self, cause: Cause) -> None:
        """Resign in favour of an up-to-date voter, which then need not wait for an election timeout. Section 4.2.2."""
        successor = self._most_up_to_date()
        if successor is not None:
            self._state.send(successor, TimeoutNow(self._state.term))
        self.resignation = Resignation(cause, f"handed over to {successor}" if successor else "no voter is up to date")

    # -- leadership transfer

    def transfer(self, wanted: TransferLeadership) -> None:
        state = self._state
        target = wanted.target or self._most_up_to_date(may_lag=True)
        if target is None or target == state.me or target not in self._eligible_leaders():
            detail = f"{target or 'nobody'} is not a voter that could take over"
            state.refuse(wanted.request, Refusal.INVALID, detail)
            return
        if self._transfer is not None:
            self._end_transfer(Refusal.SUPERSEDED, f"now to {target}")
        for node in self._replication.followers:
            self._replication.cancel_deferral(node)
        self._transfer = _Transfer(wanted.request, target, state.now + state.settings.election_timeout_s)

    def _most_up_to_date(self, *, may_lag: bool = False) -> NodeId | None:
        """Return the voter with the longest log, preferring recently heard voters; None if there is none.

        Only voters that hold the whole log count, unless `may_lag` is set.
        """
        fresh_at = self._state.now - self._state.settings.election_timeout_s
        voters = [
            (it.heard_at > fresh_at, it.match_index, it.priority, it.heard_at, node)
            for node, it in self._replication.followers.items()
            if node in self._eligible_leaders() and (may_lag or it.match_index == self._state.log.last_index)
        ]
        return max(voters)[-1] if voters else None

    def _eligible_leaders(self) -> list[NodeId]:
        return [node for node in self._state.configuration.voters if self._state.configuration.may_lead(node)]

    def _send_timeout_now(self) -> None:
        """Send `TimeoutNow` to the target of the transfer, once it holds the whole log."""
        transfer = self._transfer
        if transfer is None or transfer.is_told:
            return
        if self._replication.match_index(transfer.target) == self._state.log.last_index:
            transfer.is_told = True
            self._is_lease_revoked = True
            self._state.send(transfer.target, TimeoutNow(self._state.term))

    def _end_transfer(self, refusal: Refusal, detail: str) -> None:
        assert self._transfer is not None
        request, was_sent = self._transfer.request, self._transfer.is_told
        self._transfer = None
        if was_sent:  # TimeoutNow cannot be recalled, so the target may still win
            self._state.complete(
                RequestResult(request, RequestOutcome.UNKNOWN, refusal, self._state.leader, detail=detail)
            )
        else:
            self._state.refuse(request, refusal, detail)

    # -- time

    def on_tick(self) -> None:
        state = self._state
        self._quiescence.excuse_silence()
        if state.now >= self._quorum_deadline():
            self.resignation = Resignation(Cause.QUORUM_LOST, f"nothing heard from {', '.join(self._silent_voters())}")
            return
        if state.now >= state.disk_hangs_at:
            self._hand_over(Cause.STORAGE_HANGS)
            return
        if state.now >= self._heartbeat_at:
            self._on_heartbeat_due()
        self._replication.on_tick()
        if self._transfer is not None and state.now >= self._transfer.deadline:
            self._end_transfer(Refusal.TIMED_OUT, f"{self._transfer.target} did not take over in time")
        change = self._change
        if change is not None and change.is_catching_up and state.now >= change.deadline:
            self._change = None
            detail = f"{', '.join(change.laggards)}; they stay learners"
            self._state.refuse(change.wanted.request, Refusal.NOT_CAUGHT_UP, detail)

    def _on_heartbeat_due(self) -> None:
        if self._quiescence.needs_round():
            self._send_heartbeats()
        else:
            self._quiescence.send_keep_alives()
            self._heartbeat_at = self._quiescence.next_heartbeat_at()

    def _quorum_deadline(self) -> float:
        """Return when this leader must step down, unless it hears from a majority again."""
        return self._quorum_heard_at() + self._state.settings.election_timeout_s + self._state.extra_timeout_s

    def _quorum_heard_at(self) -> float:
        return quorum_value(self._state.configuration, self._heard_at)

    def _heard_at(self, node: NodeId) -> float:
        # The leader always counts as having just heard itself.
        return math.inf if node == self._state.me else self._replication.followers[node].heard_at

    def _silent_voters(self) -> list[NodeId]:
        oldest = self._state.now - self._state.settings.election_timeout_s
        voters = {*self._state.configuration.voters, *self._state.configuration.outgoing}
        return sorted(node for node in voters if self._heard_at(node) <= oldest)

    @property
    def deferred_until(self) -> float:
        """When deferred messages must be sent; infinity if there are none."""
        return self._replication.due_at

    def next_deadline(self) -> float:
        if not self._replication.followers and self._transfer is None and self._change is None:
            return self._state.disk_hangs_at  # a sole member has no use for heartbeats
        return min(
            self._replication.due_at,
            self._heartbeat_at,
            self._quorum_deadline(),
            self._state.disk_hangs_at,
            self._transfer.deadline if self._transfer is not None else math.inf,
            self._change.deadline if self._change is not None and self._change.is_catching_up else math.inf,
            *self._replication.deadlines(),
        )

    # -- after each input, and at the end of the leadership

    def settle(self) -> None:
        """Finish an input: advance the commit index, then send the messages that are due."""
        if self._state.commit_index < self._state.log.last_index:
            self._advance_commit()
        if self.resignation is not None:
            return
        if self._change is not None:
            self._promote()
        self._confirm_reads()
        self._replication.send_appends()
        if self._quiescence.is_active and not self._is_idle():
            self.unquiesce()  # after the appends, which a writer is waiting for
        if self._transfer is not None:
            self._send_timeout_now()

    def close(self) -> tuple[int, NodeId] | None:
        """End the leadership, and complete all waiting requests.

        Returns:
            The request and target of a transfer in progress, if any. Its outcome depends on who leads next.
        """
        state = self._state
        for read in self._reads.take_all():
            if read.origin is None:
                state.refuse(read.number, Refusal.NOT_LEADER)
        # The next leader may commit or overwrite an uncommitted proposal. A committed one still completes by `Apply`.
        for index in [index for index in state.requests if index > state.commit_index]:
            state.complete(
                RequestResult(state.requests.pop(index), RequestOutcome.UNKNOWN, Refusal.NOT_LEADER, state.leader)
            )
        if self._change is not None:
            request = self._change.wanted.request
            state.complete(RequestResult(request, RequestOutcome.UNKNOWN, Refusal.NOT_LEADER, state.leader))
        return (self._transfer.request, self._transfer.target) if self._transfer is not None else None

    def acknowledged(self) -> dict[NodeId, tuple[Term, LogIndex]]:
        """Return, for each member, the last committed entry of this term that is on its disk."""
        state, replication = self._state, self._replication
        held = {it: min(replication.match_index(it), state.commit_index) for it in (state.me, *replication.followers)}
        return {node: (self._term, index) for node, index in held.items() if index >= self._first_index}

    def peers(self) -> dict[NodeId, PeerStatus]:
        now = self._state.now
        return {
            node: PeerStatus(it.state, it.match_index, it.next_index, it.inflight_messages, now - it.heard_at)
            for node, it in self._replication.followers.items()
        }
