"""Quorum calculations, for one set of voters and for the two sets of a joint configuration.

`quorum_value` gives a leader three values: the index that a majority holds, the time since which a majority was heard,
and the heartbeat round that a majority has confirmed. Each is the greatest value that a majority reaches.
"""

import enum
from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar

from fdn.consensus.identity import NodeId
from fdn.consensus.raft.configuration import Configuration

__all__ = ("VoteResult", "quorum_value", "vote_result")

Number = TypeVar("Number", bound=float)


class VoteResult(enum.Enum):
    """The state of an election."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def quorum_value(configuration: Configuration, value: Callable[[NodeId], Number]) -> Number:
    """Return the greatest value that a majority reaches; in a joint configuration, a majority of both sets.

    Args:
        configuration: It must have voters. Learners do not count.
        value: Returns the value that one voter has reached.

    See dissertation section 3.5 (commitment), and section 4.3 for joint configurations.
    """
    reached = _majority(map(value, configuration.voters))
    return min(reached, _majority(map(value, configuration.outgoing))) if configuration.outgoing else reached


def vote_result(configuration: Configuration, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Decide an election from the votes so far.

    Args:
        configuration: It must have voters. Votes of other nodes do not count.
        votes: The votes received; a missing voter has not replied yet.

    See dissertation section 3.4, and section 4.3 for joint configurations.
    """
    won = True
    for half in configuration.halves:
        needed = len(half) // 2 + 1
        granted = sum(votes.get(node) is True for node in half)
        refused = sum(votes.get(node) is False for node in half)
        if len(half) - refused < needed:
            return VoteResult.LOST
        won = won and granted >= needed
    return VoteResult.WON if won else VoteResult.PENDING


def _majority(values: Iterable[Number]) -> Number:
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]
