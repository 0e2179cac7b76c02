"""Keeps a member with a restored data directory from harming the group. `fdn.consensus.forks` has the rules.

Raft assumes that a disk never forgets. A restore breaks that assumption in two ways:

- The log is *old* (rolled back). The log replicas share facts about each other's progress, and a starting member
  requests them before it votes. A rolled-back member votes again after a linearizable read, which proves that it holds
  every committed entry.
- The log has *another history* (it has forked). Every Raft message names the last leadership in its sender's log. If
  the receiver's log ends in another leadership, it accepts the message only after comparing the logs. The sender's
  summary travels ahead of the message, so this costs no round trip. Neither messages nor facts cross a fork.

`RaftDriver.electable` holds the only candidates that this member helps to elect. None means no restriction. The states
are:

- *In doubt*, from the start of a member with a data directory. `electable` is empty while a replica is silent, and then
  holds the members from `_ahead`. The doubt ends when all have replied and none is ahead, or at `_waits_until`.
- *Rolled back*, whenever the facts give `evidence`. `electable` holds the members with the winning history, or else the
  `last_resort_candidates`. `_catch_up` ends this state.
- *Trusted*, after `_allow_voting`. `electable` is None, and the start is counted.
- *Stopped* (`_has_forked`), for good. The stored facts say that the log has forked.

A log that loses a fork is discarded. A new guard then starts on the empty log. Unless the member is a witness, that
guard has `_gave_way`, and begins as rolled back.
"""

import asyncio
import contextlib
import errno
import math
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.consensus.forks import (
    NO_ENTRY,
    Count,
    LogSummary,
    fork_index,
    last_resort_candidates,
    must_discard_log,
    refuses_candidate,
)
from fdn.consensus.identity import NodeId
from fdn.consensus.raft.lineage import Tenure, identity_of
from fdn.consensus.raft.messages import Message, PreVote, RequestVote
from fdn.coordination.raft_group.incidents import LogIncident, LogIncidents, write_incident
from fdn.coordination.raft_group.lazy_consensus import ACKNOWLEDGED, LazyConsensus
from fdn.coordination.raft_group.raft_driver import RaftDriver
from fdn.coordination.raft_group.rollback_evidence import (
    LogProgress,
    LogReplicaFacts,
    evidence_against,
    read_facts,
    summary_of,
    write_facts,
)
from fdn.runtime.membership.identity import ACKNOWLEDGED_FILE
from fdn.scopes.background import start_task, stop_task
from fdn.system_requests.retry import any_error, with_retries
from fdn.transports.offload import offload

__all__ = ("RollbackGuard",)

_TICK_S: Final = 1.0  # changed facts are shared and stored at this interval
_GRACE_ELECTIONS: Final = 4  # election timeouts for which a starting member waits for silent replicas
# The timeout of one linearizable read in `_catch_up`.
_CONFIRM_S: Final = 5.0


class _LogFactsMessage(msgspec.Struct, frozen=True, array_like=True):
    """A message of the protocol `ACKNOWLEDGED`: the sender's facts about all replicas, and a summary of its log."""

    reached: dict[str, LogProgress]
    wants_answer: bool
    last_entry: tuple[Count, Count]  # the term and index of the last entry in the sender's log
    is_rolled_back: bool
    halves: tuple[tuple[str, ...], ...]  # the voters that the sender's log names
    summary: LogSummary


class RollbackGuard:
    """Decides whose Raft messages a log replica accepts, and for whom it may vote.

    It belongs to the control plane's loop.

    Args:
        consensus: Supplies the members and the data directory.
        group: This node's Raft member.
        send: Takes a peer, a protocol and a body; returns whether a link accepted the message.
        is_witness: Whether this member holds no data. A witness cannot catch up, so it is not checked for a rollback.
        on_changed: Called when `evidence` has changed.
        discard_log: Discards the log. It takes the index of the fork, the winner, and the facts for the empty log.
        incidents: Reports the losses that this member finds.

    Attributes:
        evidence: Why this member counts as rolled back; empty if it does not.
        rivals: The running members that have, or may have, another history.
    """

    def __init__(
        self,
        consensus: LazyConsensus,
        group: RaftDriver,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[str, str, bytes], bool],
        is_witness: Callable[[], bool],
        on_changed: Callable[[], None],
        discard_log: Callable[[int, LogSummary, LogReplicaFacts], None],
        incidents: LogIncidents,
    ) -> None:
        self._consensus = consensus
        self._group = group
        self._loop = loop
        self._send = send
        self._is_witness = is_witness
        self._on_changed = on_changed
        self._discard_log = discard_log
        self._incidents = incidents
        self._me = consensus.identity.node
        self._file = None if consensus.identity.folder is None else consensus.identity.folder / ACKNOWLEDGED_FILE
        # The number of starts from this data directory; None while it is unknown.
        self._starts: int | None = None
        # The known progress of each replica. `_shared` is the value last sent to all, and `_saved` is on the disk.
        self._progress: dict[str, LogProgress] = {}
        self._shared: dict[str, LogProgress] = {}
        self._saved = LogReplicaFacts(None, {})
        self._summaries: dict[str, LogSummary] = {}  # the latest summary of each running peer
        self._replies: dict[str, LogSummary] = {}  # the summaries that arrived while this log was in doubt
        self._sent_identity: dict[str, int] = {}  # by peer: this log's identity in the latest summary sent to it
        # By peer: the time of the last request for its facts. A peer gets at most one per heartbeat interval.
        self._requested_at: dict[str, float] = {}
        self._lead: tuple[str, int, float] = ("", 0, 0.0)  # a peer, its term, and when it first claimed to lead
        # The end of the wait for silent replicas, while this log is in doubt.
        self._waits_until = math.inf
        self._lost_entry: tuple[int, int] = NO_ENTRY  # acknowledged by this member, but missing in the whole group
        # Whether this member has stopped for good because of a fork. The flag is stored, and survives a restart.
        self._has_forked = False
        # After the discarding of a forked log: the index of the fork, and a leadership of the winning history.
        self._gave_way: tuple[int, Tenure] | None = None
        self._saving: asyncio.Task[None] | None = None
        self._catching_up: asyncio.Task[None] | None = None
        self._timer = loop.call_later(_TICK_S, self._tick)
        self.evidence = ""
        self.rivals: set[str] = set()

    def start(self, *, is_new: bool, facts: LogReplicaFacts | None = None) -> None:
        """Start the checks. `is_new` means that the log was just created; `facts` replace the stored facts."""
        self._group.accepts = self._accepts
        self._group.before_send = self._send_summary_first
        if facts is None:
            if self._file is None:
                return  # without a data directory, every start is a new member
            facts = read_facts(self._file)
        self._saved = facts
        self._starts = 0 if is_new else self._saved.starts
        self._group.electable = ()
        self._group.may_lead_alone = self._may_lead_alone
        self._has_forked = self._saved.has_forked
        self._gave_way = self._saved.gave_way
        if self._has_forked:
            self._loop.call_soon(self._group.stop_as_forked)  # the group has not started yet
        if self._gave_way is not None:
            self._mark_rolled_back("it was set aside for another history", NO_ENTRY)
        self._merge(self._saved.reached)
        self.request_facts()

    async def close(self) -> None:
        """Store the newest facts and stop. Idempotent."""
        self._timer.cancel()
        await stop_task(self._catching_up)
        self._sample()
        self._save_soon()
        if self._saving is not None:
            await self._saving
        self._file = None

    def on_message(self, sender: str, body: msgspec.Raw | bytearray) -> None:
        """Handle a peer's facts and summary: discard this log if it loses a fork, and otherwise merge the facts.

        Raises:
            ValueError: The message is malformed.
        """
        message = msgspec.msgpack.decode(body, type=_LogFactsMessage)
        theirs = message.summary
        if theirs.node != sender:
            raise ValueError("the summary is of another member's log")
        # A `lineage` lists the leaderships in a log.
        is_after_election = self._summaries.get(sender, theirs).lineage != theirs.lineage
        self._summaries[sender] = theirs
        self._sample()
        mine = self.summary()
        if not self._group.is_stopped and must_discard_log(mine, theirs, has_kept_lead=self._has_kept_lead(theirs)):
            index = fork_index(mine, theirs)
            gave_way = None if self._is_witness() else (index, theirs.tenure_at(max(index, theirs.committed)))
            self._discard_log(index, theirs, LogReplicaFacts(self._starts, {}, gave_way=gave_way))
            return
        # `fork_index` is 0 for logs that have not forked.
        if fork_index(mine, theirs) or refuses_candidate(mine, theirs, self._summaries.values()):
            self.rivals.add(sender)
        else:
            self.rivals.discard(sender)
            self._merge(message.reached)
        # an fsync would delay the first commit, and the next tick saves anyway
        if self.evidence or not is_after_election:
            self._save_soon()
        if message.wants_answer:
            self._send_facts(sender, wants_reply=False)
        if message.is_rolled_back and self._group.known_leader == self._me:
            self._group.on_peer_lost(NodeId(sender))  # makes the leader probe for the end of that log again
        if self._group.electable is not None:
            self._replies[sender] = theirs
            self.request_facts(sender)

    def summary(self) -> LogSummary:
        """Return the summary of this member's log that its peers receive."""
        group = self._group
        if self._has_forked:  # a stopped log is never the newest
            return LogSummary(node=self._me, last_entry=NO_ENTRY, halves=((self._me,),), is_rolled_back=True)
        return msgspec.structs.replace(
            summary_of(self._me, group.log, group.term, group.applied, self._progress),
            is_rolled_back=bool(self.evidence),
            leader=group.working_leader,
            has_followed=group.has_followed,
        )

    def request_facts(self, contact: str = "") -> None:
        """Request the facts of the replicas that have not replied, and let this member vote once all have.

        Args:
            contact: A replica that has just sent a message. The timeout for silent replicas begins with the first
                contact.
        """
        if self._group.electable is None:
            return
        if self.evidence:
            self._group.electable = self._winning_members() or last_resort_candidates(
                [self.summary(), *self._replies.values()]
            )
            return
        now = self._loop.time()
        if contact:
            self._waits_until = min(self._waits_until, now + _GRACE_ELECTIONS * self._group.election_timeout_s)
        silent = [node for node in self._other_replicas(contact) if node not in self._replies]
        ahead = self._ahead()
        if now >= self._waits_until or (self._replies and not silent and not ahead):
            self._allow_voting()
            return
        # `()` helps to elect no candidate. Only None, set by `_allow_voting`, lifts the restriction.
        self._group.electable = () if silent else ahead
        for node in silent:
            self._request(node)

    def share(self) -> None:
        """Store the facts that have changed. The leader also sends them to the other replicas."""
        self._sample()
        if self._progress != self._shared and self._group.known_leader == self._me:
            self._send_facts_to_all()
        self._save_soon()

    def _tick(self) -> None:
        self._timer = self._loop.call_later(_TICK_S, self._tick)
        self.share()
        if self.evidence:
            self._send_facts_to_all()
        running = {it.node for it in self._consensus.members.values() if it.status in ("alive", "suspect")}
        self._summaries = {node: it for node, it in self._summaries.items() if node in running}
        self._sent_identity = {node: it for node, it in self._sent_identity.items() if node in self._consensus.members}
        self.rivals &= running
        for node in sorted(self.rivals):
            self._request(node)

    # -- a forked log

    def _has_kept_lead(self, theirs: LogSummary) -> bool:
        """Return whether a rival has claimed to lead for longer than a leader could without a majority."""
        if theirs.leader != theirs.node or theirs.node not in self.rivals:
            return False
        now = self._loop.time()
        if self._lead[:2] != (theirs.node, theirs.term):
            self._lead = (theirs.node, theirs.term, now)
        grace_s = _GRACE_ELECTIONS * self._group.election_timeout_s
        return now - self._lead[2] > grace_s + self._consensus.starved_grace_s

    def _send_summary_first(self, peer: str) -> None:
        """Send this log's summary ahead of a Raft message, unless the peer has a current one."""
        if self._sent_identity.get(peer) != self._group.log.identity:
            self._send_facts(peer, wants_reply=False)

    def _accepts(self, sender: str, message: Message) -> bool:
        """Return whether Raft may see a message. Raft resends a dropped one, and a new summary arrives meanwhile."""
        theirs, mine = self._summaries.get(sender), self.summary()
        if theirs is None or identity_of(theirs.lineage) != message.history or fork_index(mine, theirs):
            self._request(sender)
            return not mine.lineage  # an empty log fits every history
        return not (
            isinstance(message, PreVote | RequestVote) and refuses_candidate(mine, theirs, self._summaries.values())
        )

    def _winning_members(self) -> tuple[str, ...]:
        """Return the members that hold the winning history, and so all of it that this member has acknowledged."""
        if self._gave_way is None:
            return ()
        index, tenure = self._gave_way
        acknowledged = self._progress[self._me].entry
        # An entry is a pair of term and index.
        if acknowledged[1] >= index and not self._group.log.holds(*acknowledged):
            return ()  # it had joined that history before, and was restored once more
        return tuple(
            node
            for node, it in self._replies.items()
            if it.last_entry[1] >= index and (tenure.term, tenure.nonce) in ((at.term, at.nonce) for at in it.lineage)
        )

    # -- a rolled-back log

    def _ahead(self) -> tuple[str, ...]:
        """Return the members that get the first chance to lead, because this log lacks their committed entries.

        The facts lag by a tick, so a majority of old logs may not know that they are old.
        """
        peers = [it for it in self._replies.values() if it.node not in self.rivals]
        committed = max((it.committed for it in peers), default=0)
        if committed <= self._group.log.last_index or self._group.has_followed or any(it.leader for it in peers):
            return ()
        return tuple(it.node for it in peers if it.last_entry[1] >= committed)

    def _check_own_log(self, mine: LogProgress) -> None:
        """Mark this log as rolled back if it is behind the progress that is known of this member."""
        if self.evidence or self._has_forked or self._is_witness() or self._timer.cancelled():
            return
        # An entry that the whole group has lost is no evidence against this log, so only the count of starts is
        # checked.
        known = LogProgress(mine.starts) if mine.entry <= self._lost_entry else mine
        if evidence := evidence_against(self._group.log, self._starts, known):
            self._mark_rolled_back(evidence, known.entry)

    def _mark_rolled_back(self, evidence: str, entry: tuple[int, int]) -> None:
        """Stop voting because of `evidence`, and start catching up.

        `entry` is the last one known to be acknowledged.
        """
        self.evidence = evidence
        self._group.electable = ()
        self._catching_up = start_task(self._catch_up(entry), self._loop)
        self._on_changed()

    async def _catch_up(self, entry: tuple[int, int]) -> None:
        """Retry a linearizable read until it succeeds, and vote again.

        Record an incident if `entry` is still missing.
        """
        self._send_facts_to_all()
        backoff_s = self._consensus.settings.consensus.election_timeout_s
        await with_retries(lambda: self._group.confirm(_CONFIRM_S), backoff_s, when=any_error)
        if not self._group.log.holds(*entry):
            self._lost_entry = term, index = entry
            lost = LogIncident("rolled_back", f"the leader's log lacks the acknowledged entry {index} of term {term}")
            with contextlib.suppress(OSError):  # the loss is logged, and `_save` reports the disk
                await offload(write_incident, self._consensus.identity.folder, f"{index}-term{term}", lost)
            self._incidents.load()
        self.evidence = ""
        if self._replies or not self._group.is_only_voter:  # a read from itself proves nothing
            self._allow_voting()
        self._on_changed()

    def _may_lead_alone(self) -> bool:
        """Return whether no running replica knows of further voters.

        The only voter needs no other vote, so `electable` alone does not restrain it.
        """
        voters = self._running_voters()
        if self.evidence:
            return not voters and not any(it.voters - {self._me} for it in self._replies.values())
        for node in voters:
            self.request_facts(node)
        return not voters

    def _running_voters(self) -> list[str]:
        roles = {it.node: it.raft_status.role for it in self._consensus.members.values() if it.raft_status is not None}
        return [node for node in self._other_replicas() if roles.get(node) in ("leader", "voter")]

    def _allow_voting(self) -> None:
        """End the doubt: let this member vote freely, and count this start."""
        self._group.electable = None
        self._gave_way = None
        self._replies.clear()
        self._starts = max(self._starts or 0, self._progress.get(self._me, LogProgress()).starts) + 1
        # Even without new facts, this gives `_progress` an entry for each replica and for this member.
        self._merge({})
        self._save_soon()

    # -- the facts

    def _other_replicas(self, contact: str = "") -> list[str]:
        """Return the other replicas that may be running. An old log may not name them all, so gossip counts too."""
        members = self._consensus.members.values()
        replicas = {it.node for it in members if it.raft_status is not None and it.raft_status.role}
        gone = {it.node for it in members if it.status in ("dead", "left")}
        return sorted(
            {*replicas, *self._group.configuration.members, contact} - {*gone, *self._consensus.foreign, self._me, ""}
        )

    def _sample(self) -> None:
        self._merge({node: LogProgress(entry=entry) for node, entry in self._group.acknowledged().items()})

    def _merge(self, reached: dict[str, LogProgress]) -> None:
        """Merge reported progress into the known progress, by maximum, and check this member's own log against both."""
        merged = {}
        for node in sorted({*self._group.configuration.members, self._me}):
            known, theirs = self._progress.get(node, LogProgress()), reached.get(node, LogProgress())
            if node == self._me:
                self._check_own_log(known)
                self._check_own_log(theirs)
            entry = max(filter(self._is_possible, (known.entry, theirs.entry)), default=NO_ENTRY)
            merged[node] = LogProgress(max(known.starts, theirs.starts), entry)
        self._progress = merged

    def _is_possible(self, entry: tuple[int, int]) -> bool:
        """Return whether an entry may belong to this history. One of a lost history would hide later facts for good."""
        group = self._group
        if self.evidence or not group.working_leader or group.log.holds(*entry):
            return True
        # A follower may not have received an entry of the current term yet. The leader holds them all.
        return entry[0] == group.term and group.working_leader != self._me

    def _request(self, node: str) -> None:
        now = self._loop.time()
        is_due = (
            now - self._requested_at.get(node, -math.inf) >= self._consensus.settings.consensus.heartbeat_interval_s
        )
        if is_due and self._send_facts(node, wants_reply=True):
            self._requested_at[node] = now

    def _send_facts(self, node: str, *, wants_reply: bool) -> bool:
        mine = self.summary()
        message = _LogFactsMessage(
            reached=self._progress,
            wants_answer=wants_reply,
            last_entry=mine.last_entry,
            is_rolled_back=mine.is_rolled_back,
            halves=mine.halves,
            summary=mine,
        )
        self._sent_identity[node] = self._group.log.identity
        return self._send(node, ACKNOWLEDGED, msgspec.msgpack.encode(message))

    def _send_facts_to_all(self) -> None:
        self._shared = self._progress
        for node in self._other_replicas():
            self._send_facts(node, wants_reply=bool(self.evidence))

    def _to_save(self) -> LogReplicaFacts:
        return LogReplicaFacts(self._starts, self._progress, has_forked=self._has_forked, gave_way=self._gave_way)

    def _save_soon(self) -> None:
        is_idle = self._saving is None or self._saving.done()
        if is_idle and self._file is not None and self._saved != self._to_save():
            self._saving = start_task(self._save(), self._loop)

    async def _save(self) -> None:
        while self._file is not None and (saved := self._to_save()) != self._saved:
            try:
                await offload(write_facts, self._file, saved)
            except OSError as error:  # the next tick tries again
                remedy = "check that data_dir exists and has room"
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    remedy = "close descriptors, or raise their limit"
                why = f"{self._file} cannot be written: {error.strerror}; {remedy}"
                self._consensus.report("acknowledged", why)
                return
            self._consensus.report("acknowledged", "")
            self._saved = saved
            # Only a stored count is announced: otherwise a crash would look like a rollback.
            if saved.starts is not None and saved.starts > self._progress[self._me].starts:
                self._merge({self._me: LogProgress(saved.starts)})
                self._send_facts_to_all()
