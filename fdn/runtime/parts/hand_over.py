"""The types and rules for retiring a node: its pending moves, the risks of a stop, and its possible successors."""

from collections.abc import Mapping

import msgspec

from fdn.runtime.membership.disks import has_lasting_disk, outranked_members
from fdn.runtime.membership.view import Member, NodeState

__all__ = ("PendingMove", "RetireReport", "StopSafety", "eligible_successors", "is_retiring", "no_successor_reason")


class PendingMove(msgspec.Struct, frozen=True):
    """A vote, a replica or a leadership that a retiring node still holds.

    Attributes:
        what: The thing that moves, such as `the copy of stream orders`.
        obstacle: Why the move is blocked; empty while it makes progress.
        progress: How far the move has come, for people.
    """

    what: str
    obstacle: str = ""
    progress: str = ""

    def __str__(self) -> str:
        return f"{self.what}: {detail}" if (detail := self.obstacle or self.progress) else self.what


class RetireReport(msgspec.Struct, frozen=True):
    """The result of `fdn.Node.retire`.

    Attributes:
        name: The node's name.
        moved: The votes, replicas and leaderships that other members have taken over.
        seconds: The duration of the retirement.
    """

    name: str
    moved: tuple[str, ...]
    seconds: float


class StopSafety(msgspec.Struct, frozen=True):
    """The cluster's losses if a node stops now, one sentence for each. The value is truthy if there are none."""

    risks: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return not self.risks


def is_retiring(member: Member) -> bool:
    """Return whether a member is handing its votes and replicas over."""
    return member.raft_status is not None and member.raft_status.retiring


def eligible_successors(members: Mapping[str, Member], *, may_lack_disk: bool = False) -> list[Member]:
    """Return the members that may inherit this node's data. Data on a disk passes only to a disk, by default."""
    own = next(it.raft_status for it in members.values() if it.me)
    needs_lasting = not may_lack_disk and any(it.me and has_lasting_disk(it) for it in members.values())
    able = {
        node: it
        for node, it in sorted(members.items())
        if not it.me and it.status == "alive" and it.state is not NodeState.DRAINING and not it.is_stateless
        if it.raft_status is not None and own is not None and not (it.raft_status.retiring or it.raft_status.witness)
        if it.raft_status.cluster_id in ("", own.cluster_id)
        if may_lack_disk or it.raft_status.storage in ("disk", own.storage)
        if not needs_lasting or has_lasting_disk(it)
    }
    outranked = outranked_members(able)
    return [it for node, it in able.items() if node not in outranked]


def no_successor_reason(members: Mapping[str, Member]) -> str:
    """Return the obstacle of a move for which no member qualifies."""
    is_stored = any(
        it.me and it.raft_status is not None and it.raft_status.storage == "disk" for it in members.values()
    )
    return f"no other member{' with a data_dir' * is_stored} can take it"
