"""Fork detection for Raft logs whose disks may have been rolled back, as by a restore from disk snapshots.

The module is pure; running members and `fdn.consensus.recovery` both use it.

Raft lets logs differ in an uncommitted tail, and repairs that by itself. A *fork* is a difference that Raft cannot
produce, and each side of a fork is a *history*. A *tenure* is the run of entries that one leader wrote; see
`fdn.consensus.raft.lineage`.

For example, three voters have committed 100 entries. Two are restored from disk snapshots with 80 entries, elect a
leader, and commit another entry 81. The third voter then holds the *earlier* history, which forks at index 81.

Members on different sides of a fork exchange no Raft message, and that alone protects acknowledged writes: a majority
holds them, so the other side elects no leader. `must_discard_log` then names the side that discards its log. A clock
alone never makes a running member discard a log, unless both sides have a leader.

The first case that applies decides whether this member yields, and so discards its log:

1. One history has had a sole voter since the fork, and the other has several voters. The sole voter's side yields.
2. This member has a leader. It yields only to a rival leader whose tenure at the fork began later. That rival must also
   have kept its lead, or be the only one of the two that was restored.
3. The other member leads, and either has kept its lead, or nothing suggests that this member's history is the later
   one. This member yields.
4. Otherwise this member yields only if its history is the earlier one, and the other member has committed the entry at
   the fork.
"""

import bisect
from collections.abc import Collection, Iterator
from typing import Annotated, Final

import msgspec

from fdn.consensus.raft.lineage import UNKNOWN, Lineage, Tenure
from fdn.consensus.raft.messages import NUMBER_MAX

__all__ = (
    "NO_ENTRY",
    "Count",
    "LogSummary",
    "first_difference",
    "fork_index",
    "last_resort_candidates",
    "must_discard_log",
    "newest_log",
    "refuses_candidate",
)

# An entry is (term, index), here and in `last_entry` and `acknowledged`.
NO_ENTRY: Final = (0, 0)
_CLOCK_SLACK_MS: Final = 1000  # elections that are closer in time may have overlapped

Count = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]


class LogSummary(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A member sends this summary of its log to its peers. An entry is a term and an index.

    Attributes:
        halves: The voters that the log names: one list, or two during a change.
        is_rolled_back: Whether the member knows that its log is older than it was.
        term: The member's current term.
        lineage: Empty for an empty log.
        committed: The last index that the member knows to be committed.
        acknowledged: For each holder of the log, the last committed entry that it is known to have acknowledged.
        leader: The member's leader, once that leader has committed an entry of its own term.
        has_followed: Whether the member has known a leader since its start.
    """

    node: str
    last_entry: tuple[Count, Count]
    halves: tuple[tuple[str, ...], ...] = ()
    is_rolled_back: bool = False
    term: Count = 0
    lineage: Lineage = ()
    committed: Count = 0
    acknowledged: dict[str, tuple[Count, Count]] = {}
    leader: str = ""
    has_followed: bool = False

    @property
    def voters(self) -> set[str]:
        """The voters of all halves."""
        return {node for half in self.halves for node in half}

    def is_majority(self, nodes: Collection[str]) -> bool:
        """Whether `nodes` include a majority of this log's voters."""
        return all(2 * sum(node in nodes for node in half) > len(half) for half in self.halves)

    def tenure_at(self, index: int) -> Tenure:
        """Return the tenure of an index, or the nearest known one. The lineage must not be empty."""
        return self.lineage[max(0, bisect.bisect_right(self.lineage, index, key=lambda it: it.index) - 1)]

    def holds(self, term: int, index: int) -> bool:
        """Whether the log includes this entry, as far as term and index can tell."""
        if not self.lineage or index > self.last_entry[1]:
            # Every log holds index 0, the position before the first entry.
            return not index
        tenure = self.tenure_at(index)
        # Before the oldest known tenure, the term is unknown, so any term up to that tenure's may be right.
        return term == tenure.term if tenure.index <= index else term <= tenure.term


# -- whether two logs belong to one history


def first_difference(one: LogSummary, other: LogSummary) -> int:
    """Return the first index at which two logs are known to hold different entries; 0 if there is none."""
    return min((*_contradictions(one, other), *_contradictions(other, one)), default=0)


def _contradictions(one: LogSummary, other: LogSummary) -> Iterator[int]:
    """Yield the first index of each tenure of `one` that the log `other` contradicts."""
    for mine in set(one.lineage).difference(other.lineage):
        if other.lineage and mine.index <= other.last_entry[1]:
            is_reused = _reuses_term(mine, other.tenure_at(mine.index))
            if is_reused or not other.holds(mine.term, mine.index):
                yield mine.index


def _reuses_term(one: Tenure, other: Tenure) -> bool:
    """Return whether two different leaderships have the same term, which Raft alone cannot produce."""
    is_known = UNKNOWN not in (one.nonce, other.nonce)
    return is_known and one.term == other.term and (one.index, one.nonce) != (other.index, other.nonce)


def fork_index(one: LogSummary, other: LogSummary) -> int:
    """Return the index at which two logs belong to different histories; 0 if Raft explains their differences."""
    forks = [_hidden_fork(one, other), _hidden_fork(other, one)]
    if index := first_difference(one, other):
        by_term = {it.term: it for it in other.lineage}
        # Raft has one leader per term, and one committed entry per index. Every later leader holds that entry.
        if (
            # A term that `other` lacks is compared with itself, which is no reuse.
            any(_reuses_term(it, by_term.get(it.term, it)) for it in one.lineage)
            or min(one.committed, other.committed) >= index
            or (one.committed >= index and other.last_entry[0] >= one.term)
            or (other.committed >= index and one.last_entry[0] >= other.term)
        ):
            forks.append(index)
    return min(filter(None, forks), default=0)


def _hidden_fork(old: LogSummary, new: LogSummary) -> int:
    """Return the index of a fork inside a snapshot of `old` that has no lineage; 0 if there is none.

    The evidence is that the snapshot covers a tenure of `new` whose leader `old` has never followed.
    """
    if old.has_followed or not old.lineage or old.lineage[0].nonce != UNKNOWN:
        return 0
    covered, acknowledged = old.lineage[0].index, new.acknowledged.get(old.node, NO_ENTRY)
    # A nonce above 0 is a leader's stamp; 0 means a tenure without a stamp, and `UNKNOWN` is -1.
    if any(it.nonce > 0 for it in old.lineage) or (acknowledged == NO_ENTRY and covered <= new.last_entry[1]):
        return 0
    missed = (it.index for it in new.lineage if it.nonce > 0 and acknowledged < (it.term, it.index))
    return next((index for index in missed if index <= min(covered, new.committed)), 0)


def refuses_candidate(mine: LogSummary, candidate: LogSummary, everyone: Collection[LogSummary]) -> bool:
    """Return whether a voter refuses a candidate with a higher term, because its own tail was written later.

    A follower may not know that its tail is committed, so no fork is proven. The voter refuses as long as a majority
    may hold that tail.
    """
    index = first_difference(mine, candidate)
    if not index or candidate.leader or candidate.last_entry < mine.last_entry or mine.lineage[-1].index < index:
        return False
    # Only members whose logs contradict this one are known to lack the tail; all other voters may hold it.
    lacking = {it.node for it in everyone if first_difference(mine, it)}
    is_later = _may_be_later(mine, candidate, index, _CLOCK_SLACK_MS)
    return is_later and mine.is_majority(mine.voters - lacking)


# -- which history survives


def must_discard_log(mine: LogSummary, other: LogSummary, *, has_kept_lead: bool = False) -> bool:
    """Return whether a member discards its log for the history of another member. If neither does, both wait.

    A leader that was frozen during a restore still claims to lead. So a leader whose history may be the earlier one
    wins only with `has_kept_lead`: it has led for longer than it could without a majority.
    """
    index = fork_index(mine, other)
    if not index or _has_missed_voters(other, mine, index):
        return False
    if _has_missed_voters(mine, other, index):
        return True
    if mine.leader:
        ours, theirs = mine.tenure_at(index), other.tenure_at(index)
        is_sure = has_kept_lead or (
            _was_rolled_back_from(other, mine, index) and not _was_rolled_back_from(mine, other, index)
        )
        return is_sure and other.leader == other.node and (theirs.began_ms, theirs.nonce) > (ours.began_ms, ours.nonce)
    # A summary that names its own node as the leader comes from the leader itself.
    if other.leader == other.node and (has_kept_lead or not _may_be_later(mine, other, index)):
        return True
    # This member's history is the earlier one if its log ends in the last tenure that both logs share, or if the other
    # history began later, on a member that was restored.
    shared = other.tenure_at(index - 1)
    has_no_own_leader = shared.index < index and shared.term == mine.last_entry[0]
    is_earlier = has_no_own_leader or (_began_later(other, mine) and _was_rolled_back_from(other, mine, index))
    return is_earlier and other.committed >= index


def _may_be_later(one: LogSummary, other: LogSummary, index: int, slack_ms: int = 0) -> bool:
    """Return whether clocks or acknowledgements suggest that the history of `one` began after that of `other`."""
    return _began_later(one, other, slack_ms) or _was_rolled_back_from(one, other, index)


def _has_missed_voters(lone: LogSummary, other: LogSummary, index: int) -> bool:
    """Return whether the history of `lone` began with a sole voter, on a log that predates the other voters."""
    began_alone = next((it.is_alone for it in lone.lineage if it.index >= index), False)
    return began_alone and len(lone.voters) == 1 and all(len(half) > 1 for half in other.halves)


def _began_later(one: LogSummary, other: LogSummary, slack_ms: int = 0) -> bool:
    return max(it.began_ms for it in one.lineage) > max(it.began_ms for it in other.lineage) + slack_ms


def _was_rolled_back_from(member: LogSummary, former: LogSummary, index: int) -> bool:
    """Return whether `member` once acknowledged an entry of the history of `former`, and was restored since."""
    entry = former.acknowledged.get(member.node, NO_ENTRY)
    is_past_difference = 0 < first_difference(member, former) <= entry[1]
    return entry[1] >= index and (is_past_difference or not member.holds(*entry))


def newest_log(logs: Collection[LogSummary]) -> LogSummary:
    """Return the log that goes furthest in the latest history."""

    def is_superseded(log: LogSummary, by: LogSummary) -> bool:
        if not fork_index(log, by):
            return refuses_candidate(by, log, logs)
        return must_discard_log(log, by) or (not must_discard_log(by, log) and _began_later(by, log))

    # Prefer a log that no other supersedes, then the highest last entry. The node id breaks ties.
    return max(logs, key=lambda log: (not any(is_superseded(log, it) for it in logs), log.last_entry, log.node))


def last_resort_candidates(logs: Collection[LogSummary]) -> tuple[str, ...]:
    """Return the candidates for which a rolled-back member may vote.

    Those are the voters with the newest log, if all voters are present and the intact ones are no majority.
    Waiting cannot bring a newer log then. The newest log says who the voters are.
    """
    named = newest_log([it for it in logs if it.halves])
    voters = [it for it in logs if it.node in named.voters]
    # The group needs several voters, and a summary from each of them.
    if not 1 < len(voters) == len(named.voters):
        return ()
    best = newest_log(voters)
    allies = [it for it in voters if not fork_index(it, best)]
    if named.is_majority([it.node for it in allies if not it.is_rolled_back]):
        return ()
    return tuple(sorted(it.node for it in allies if it.last_entry == best.last_entry))
