"""The recent claims about each member, with accuser and reason. They explain why a node was declared dead.

The accusation and its confirmations are kept, so that a verdict can be traced to its evidence. Only the last few claims
are kept, and only for members in the member table.
"""

import msgspec

from fdn.topologies.identity import Incarnation, NodeId
from fdn.topologies.swim.messages import MemberClaim, Status

__all__ = ("ClaimHistory", "ClaimHistoryEntry")


class ClaimHistoryEntry(msgspec.Struct, frozen=True):
    """One accepted claim in a member's history."""

    at: float  # time of receipt, in monotonic seconds
    status: Status
    incarnation: Incarnation
    by: NodeId  # the accuser, else the member itself
    reason: str
    from_whom: NodeId  # the sender; this node if it detected the failure itself
    confirms: bool = False  # whether it confirms an existing suspicion


class ClaimHistory:
    """The last few accepted claims about each member.

    Args:
        each_max: Most claims kept about one member. Past it the oldest is dropped.
    """

    __slots__ = ("_by_member", "_each_max")

    def __init__(self, each_max: int) -> None:
        self._each_max = each_max
        # Tuples save memory, because most members are never accused. Each holds the fields of a `ClaimHistoryEntry`,
        # which is built only on demand.
        self._by_member: dict[NodeId, tuple[tuple[float, Status, Incarnation, NodeId, str, NodeId, bool], ...]] = {}

    def add(self, claim: MemberClaim, sender: NodeId, now: float, *, confirms: bool = False) -> None:
        """Record a claim that has just been accepted."""
        new = (now, claim.status, claim.incarnation, claim.by, claim.reason, sender, confirms)
        self._by_member[claim.subject] = (*self._by_member.get(claim.subject, ()), new)[-self._each_max :]

    def about(self, member: NodeId) -> tuple[ClaimHistoryEntry, ...]:
        """Return a member's history, the oldest first; empty if there is none."""
        return tuple(ClaimHistoryEntry(*fields) for fields in self._by_member.get(member, ()))

    def forget(self, member: NodeId) -> None:
        self._by_member.pop(member, None)
