"""Checks Raft's invariants after every step: figure 3.2 of the dissertation, and the lemmas of its proof.

The watch has a global view of all members. It inspects each core's status and messages, so a bug fails at its origin
even if it does no visible harm. The clients' history checks the visible behaviour.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Durable, Persist, RaftRole, RaftStatus, Restore
from fdn.consensus.raft.messages import (
    KEEP_ALIVE,
    AppendEntriesReply,
    Entry,
    Heartbeat,
    Message,
    PreVote,
    PreVoteReply,
    RequestVoteReply,
    Snapshot,
)
from fdn.consensus.raft.raft import Raft
from tools.sim.report import Violation

__all__ = ("RaftWatch", "SyncedLog")

_NOTHING: Final = (Term(0), LogIndex(0))


class SyncedLog:
    """The synced content of one member's disk, tracked independently of its core.

    Attributes:
        term: The latest synced term.
        last_index: The index of the last synced entry.
    """

    def __init__(self, durable: Durable) -> None:
        self.term = durable.term
        self._begin(durable.snapshot, durable.entries)

    def _begin(self, snapshot: Snapshot, entries: Sequence[Entry] = ()) -> None:
        self._base_index = self.last_index = snapshot.index
        self._terms: dict[LogIndex, Term] = {}
        self._take(entries)

    def _take(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self._terms[entry.index] = entry.term
            self.last_index = entry.index

    def on_synced(self, write: Persist | Restore) -> None:
        """Record a write that has become durable."""
        self.term = write.term
        if isinstance(write, Restore):
            self._begin(write.snapshot)
        else:
            self._take(write.entries)

    def holds(self, index: LogIndex, term: Term) -> bool:
        """Whether this entry is there, or in the snapshot."""
        return index <= self._base_index or (index <= self.last_index and self._terms[index] == term)


class RaftWatch:
    """Watches a whole group. Its methods raise `Violation` when an invariant is broken.

    Attributes:
        leaders: The leader of each term.
        applied: The entry that any member has applied at each index.
        answered_index: The highest index whose result has been sent to a client.
        cores: The latest core of each member.
        keep_alives: The number of keep-alives that quiescent leaders have sent.
    """

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        self.applied: dict[int, Entry] = {}
        self.answered_index = LogIndex(0)
        self.cores: dict[str, Raft] = {}
        self.keep_alives = 0
        self._seen: dict[str, RaftStatus] = {}
        self._synced: dict[str, SyncedLog] = {}
        self._votes: dict[tuple[str, int], str] = {}
        # the highest term and index that each member has acknowledged
        self._claims: dict[str, tuple[Term, LogIndex]] = {}

    def on_start(self, name: str, raft: Raft, durable: Durable) -> None:
        """Note a member's start, with the content of its disk."""
        self.cores[name] = raft
        self._synced[name] = SyncedLog(durable)
        self._seen[name] = raft.status()
        self._check_claims(name, raft.status())

    def on_synced(self, name: str, write: Persist | Restore) -> None:
        """Record that a member's write has become durable."""
        self._synced[name].on_synced(write)

    def on_step(self, name: str) -> None:
        """Check a member after an input: monotonic state, leader safety, and a quorum for each commit.

        Raises:
            Violation: An invariant is broken.
        """
        raft, before = self.cores[name], self._seen[name]
        now = self._seen[name] = raft.status()
        if now.term < before.term or (now.term == before.term and before.voted_for not in (None, now.voted_for)):
            raise Violation(f"{name} takes back a vote or a term: {before} became {now}")
        if now.commit_index < before.commit_index or now.applied_index < before.applied_index:
            raise Violation(f"{name} takes back what was committed: {before} became {now}")
        if not now.snapshot_index <= now.applied_index <= now.commit_index <= now.last_index:
            raise Violation(f"the indexes of {name} are in disorder: {now}")
        self._check_claims(name, now)
        if now.stable_index > before.stable_index:
            self._check_disk(name, now.stable_index)
        if now.role is not RaftRole.LEADER:
            return
        if before.role is not RaftRole.LEADER or before.term != now.term:
            self.on_leader(name, raft)
        if now.commit_index > before.commit_index:
            self._check_quorum(name, now, before.configuration)

    def on_leader(self, name: str, raft: Raft) -> None:
        """Election safety and leader completeness."""
        status = raft.status()
        known = self.leaders.setdefault(status.term, name)
        if known != name:
            raise Violation(f"election safety: {known} and {name} both lead in term {status.term}")
        held = {entry.index: entry.term for entry in raft.entries()}
        for index, entry in self.applied.items():
            if index >= status.first_index and entry.term < status.term and held.get(LogIndex(index)) != entry.term:
                raise Violation(
                    f"leader completeness: {name}, leader of term {status.term}, lacks entry {index} of term "
                    f"{entry.term}, which was committed"
                )

    def on_applied(self, name: str, entries: Iterable[Entry]) -> None:
        """State machine safety."""
        for entry in entries:
            known = self.applied.setdefault(entry.index, entry)
            if known != entry:
                raise Violation(f"state machine safety: {name} applies {entry} where another applied {known}")

    def on_send(self, name: str, peer: str, message: Message) -> None:
        """Check that a message claims only durable state, and that no vote is cast twice, even across restarts."""
        synced = self._synced[name]
        if message.term > synced.term and not isinstance(message, PreVote | PreVoteReply):
            raise Violation(f"{name} sends {message}, and its disk knows of term {synced.term} only")
        match message:
            case Heartbeat():
                self.keep_alives += message.round == KEEP_ALIVE
            case RequestVoteReply(granted=True):
                given = self._votes.setdefault((name, message.term), peer)
                if given != peer:
                    raise Violation(f"{name} votes for {peer} in term {message.term}, and had voted for {given}")
            case AppendEntriesReply(rejected=False):
                if message.match_index > synced.last_index:
                    raise Violation(
                        f"{name} claims to hold {message.match_index}, and its disk ends at {synced.last_index}"
                    )
                self._claims[name] = max((message.term, message.match_index), self._claims.get(name, _NOTHING))

    def _check_claims(self, name: str, now: RaftStatus) -> None:
        """Check that a member keeps the entries that it has acknowledged, at least until its term changes."""
        term, index = self._claims.get(name, _NOTHING)
        if now.term == term and now.last_index < index:
            raise Violation(f"{name} lost entries up to {index}, which it had told its leader to hold: {now}")

    def _check_disk(self, name: str, index: LogIndex) -> None:
        """Check that the entry that a member considers stable is on its disk, with the same term."""
        term = next((entry.term for entry in self.cores[name].entries() if entry.index == index), None)
        if term is not None and not self._synced[name].holds(index, term):
            raise Violation(f"{name} believes that its disk holds {index} of term {term}, and it does not")

    def _check_quorum(self, name: str, leader: RaftStatus, configuration: Configuration) -> None:
        """Check that a committed entry is of the leader's term, and durable on a quorum.

        In a joint configuration, each half needs a majority. An entry of an earlier term could still be overwritten
        (figure 3.7).
        """
        index = leader.commit_index
        term = next(entry.term for entry in self.cores[name].entries() if entry.index == index)
        if term != leader.term:
            raise Violation(f"{name}, leader of term {leader.term}, commits {index} of term {term} by counting copies")
        for half in configuration.halves:
            holders = [node for node in half if node in self._synced and self._synced[node].holds(index, term)]
            if 2 * len(holders) <= len(half):
                raise Violation(
                    f"{name}, leader of term {leader.term}, commits {index}, which {holders} hold, of {half}"
                )
