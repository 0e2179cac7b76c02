"""The recent claims about each member, with accuser and reason. They explain why a node was declared dead.

The accusation and its confirmations are kept, so that a verdict can be traced to its evidence. Only the last few claims
are kept, and only for members in the member table.
"""

import msgspec

from fdn.topologies.identity import Incarnation, NodeId
from fdn.topologies.swim.messages import MemberClaim, Status

__all__ = ("Statement", "Statements")


class Statement(msgspec.Struct, frozen=True):
    """One thing that was said, and believed."""

    at: float  # when we heard it, monotonic seconds
    status: Status
    incarnation: Incarnation
    by: NodeId  # the accuser, else the member itself
    reason: str
    from_whom: NodeId  # the sender; this node if it detected the failure itself
    confirms: bool = False  # an accusation beside one that stood already


class Statements:
    """The last statements about each member.

    Args:
        each_max: About one member; past it the oldest goes.
    """

    __slots__ = ("_each_max", "_said")

    def __init__(self, each_max: int) -> None:
        self._each_max = each_max
        # Tuples, since most members were never accused; of what a Statement is made of, since few are ever asked for.
        self._said: dict[NodeId, tuple[tuple[float, Status, Incarnation, NodeId, str, NodeId, bool], ...]] = {}

    def add(self, claim: MemberClaim, from_whom: NodeId, now: float, *, confirms: bool = False) -> None:
        """Remember what was just believed."""
        new = (now, claim.status, claim.incarnation, claim.by, claim.reason, from_whom, confirms)
        self._said[claim.subject] = (*self._said.get(claim.subject, ()), new)[-self._each_max :]

    def about(self, member: NodeId) -> tuple[Statement, ...]:
        """Oldest first; empty if nothing was said."""
        return tuple(Statement(*said) for said in self._said.get(member, ()))

    def forget(self, member: NodeId) -> None:
        self._said.pop(member, None)
