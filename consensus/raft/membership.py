"""One Raft membership change, from the request to its commit.

1. Newcomers become learners, which changes no majority, and catch up (dissertation section 4.2.1). The leader times
   rounds of replication, each up to the log's end at the round's start. A newcomer has caught up when a round takes at
   most an election timeout.
2. The leader appends the joint configuration; elections and commits then need both majorities.
3. Once that is committed, the leader appends the final configuration. Its commit completes the request, and a leader
   that is not a voter in it steps down.

This module holds only the request and the catch-up rounds, which are lost with the leadership. A new leader that finds
a joint configuration in its log continues at step 3 by itself. Newcomers that were still catching up stay learners.
"""

import msgspec

from fdn.consensus.identity import LogIndex, NodeId
from fdn.consensus.raft.configuration import Configuration, validation_error
from fdn.consensus.raft.interface import ChangeMembers

__all__ = ("MemberChange", "change_validation_error")


class _Round(msgspec.Struct):
    upto: LogIndex
    began_at: float


class MemberChange:
    """A membership change in progress.

    Attributes:
        wanted: The requested change.
        deadline: When the newcomers must have caught up.
        is_catching_up: Whether a newcomer is still catching up (step 1).
    """

    def __init__(
        self, wanted: ChangeMembers, newcomers: frozenset[NodeId], last_index: LogIndex, now: float, timeout_s: float
    ) -> None:
        self.wanted = wanted
        self.deadline = now + timeout_s
        self._rounds = {node: _Round(last_index, now) for node in sorted(newcomers)}

    @property
    def is_catching_up(self) -> bool:
        return bool(self._rounds)

    @property
    def laggards(self) -> list[NodeId]:
        return sorted(self._rounds)

    def on_match(
        self, node: NodeId, match_index: LogIndex, last_index: LogIndex, now: float, round_max_s: float
    ) -> None:
        """Record a member's new match index. At the end of its round, it has caught up or begins another round."""
        round_ = self._rounds.get(node)
        if round_ is None or match_index < round_.upto:
            return
        # A member that holds the whole log has caught up. On a quiet log, no further round would ever end.
        if now - round_.began_at <= round_max_s or match_index >= last_index:
            del self._rounds[node]
        else:
            self._rounds[node] = _Round(last_index, now)


def change_validation_error(current: Configuration, change: ChangeMembers) -> str | None:
    """Return why a requested change is invalid, or None."""
    if not change.voters:
        return "no voters would be left"
    problem = _witness_validation_error(current, change)
    if problem is not None:
        return problem
    both = change.voters & change.learners
    if both:
        return f"{', '.join(sorted(both))} cannot both vote and learn"
    everyone = current.members | change.voters | change.learners
    return validation_error(Configuration(tuple(sorted(everyone))))  # the largest membership at any step of the change


def _witness_validation_error(current: Configuration, change: ChangeMembers) -> str | None:
    """Return why a change misuses witnesses, or None. A witness stays one while it is a member: it lacks the data."""
    had_data = change.witnesses & (current.members - frozenset(current.witnesses))
    if had_data:
        return f"{', '.join(sorted(had_data))} cannot become a witness: it holds data; remove it first"
    to_learn = change.learners & frozenset(current.witnesses)
    if to_learn:
        return f"{', '.join(sorted(to_learn))} is a witness and cannot become a learner; remove it first"
    if not change.witnesses <= change.voters:
        return f"{', '.join(sorted(change.witnesses - change.voters))} would witness without a vote"
    witnesses = change.voters & (change.witnesses | frozenset(current.witnesses))
    return validation_error(Configuration(tuple(sorted(change.voters)), witnesses=tuple(sorted(witnesses))))
