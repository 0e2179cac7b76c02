"""Detects that a network partition has cut this node off, so that the node can notify its clients.

A node is *cut off* if it has lost at least as many members as it reaches. It is also cut off if it has lost members,
and reaches members of the Raft group but no leader. Some losses do not count: see `harmless_losses`. Wire format:
section 5, "Partitions".
"""

from collections.abc import Callable
from typing import Any, Final

from fdn.runtime.membership.view import Member, View

__all__ = ("CutOffNotices", "describe_side", "harmless_losses", "has_crashed")

_VOTING: Final = ("leader", "voter", "witness")


class CutOffNotices:
    """Calls `notify` when the node becomes cut off, whenever its side changes meanwhile, and when the cut ends."""

    def __init__(self, notify: Callable[[], object]) -> None:
        self._notify = notify
        self._notified: tuple[int, int] | None = None

    def on_view(self, view: View) -> None:
        """Compare a new view with the last notice."""
        reached, lost = _split(view)
        side = len(reached), sum(each.status == "dead" for each in lost)
        state = side if _is_cut_off(view, reached, lost) else None
        if state != self._notified:
            self._notified = state
            self._notify()


def describe_side(view: View) -> dict[str, Any]:
    """Return the size of this node's side, and the members that it has lost."""
    reached, lost = _split(view)
    return {
        "cut_off": _is_cut_off(view, reached, lost),
        "voters": sum(role in _VOTING for role in _roles(reached)),
        "members": len(reached),
        "lost": {each.node: each.endpoints.get("coordination", "") for each in lost},
    }


def harmless_losses(view: View) -> set[str]:
    """Return the ids of the lost members that are no sign of a partition around this node.

    Beside a leader with its majority, these are the visitors, the stateless members, and the crashed members. Before
    consensus has begun, they are the visitors and stateless members that have crashed.
    """
    reached, lost = _split(view)
    transient = {each.node for each in lost if _is_transient(each, view)}
    crashed = {each.node for each in lost if has_crashed(each)}
    if _has_leader_with_majority(reached):
        return transient | crashed
    return set() if view.is_bootstrapped else transient & crashed


def has_crashed(member: Member) -> bool:
    """Return whether a lost member's host has refused or closed a connection. A partition gives no response."""
    return "refused" in member.reason or "closed" in member.reason


def _is_transient(member: Member, view: View) -> bool:
    if member.raft_status is None:  # a dead member's record is dropped
        return member.node in view.dead_workers or member.node in view.dead_visitors
    return member.is_stateless or (member.raft_status.visits and not member.raft_status.role)


def _has_leader_with_majority(reached: list[Member]) -> bool:
    ids = {each.node for each in reached}
    leaders = (
        each.raft_status for each in reached if each.raft_status is not None and each.raft_status.role == "leader"
    )
    return any(2 * len(ids.intersection(leader.voters)) > len(leader.voters) for leader in leaders)


def _split(view: View) -> tuple[list[Member], list[Member]]:
    """Return the reachable members and the lost members. A member that has left or restarted is not lost."""
    reached = [each for each in view.members.values() if each.reachable]
    if len(reached) == len(view.members):
        return reached, []
    names = {each.name for each in reached}
    return reached, [it for it in view.members.values() if it.status in ("suspect", "dead") and it.name not in names]


def _is_cut_off(view: View, reached: list[Member], lost: list[Member]) -> bool:
    if not lost:
        return False
    roles = _roles(reached)
    return len(lost) - len(harmless_losses(view)) >= len(reached) or (bool(roles) and "leader" not in roles)


def _roles(members: list[Member]) -> list[str]:
    """Return the roles of the members that take part in consensus."""
    return [each.raft_status.role for each in members if each.raft_status is not None and each.raft_status.role]
