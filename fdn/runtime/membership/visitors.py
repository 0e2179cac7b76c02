"""The rules for visitors: short-lived members that get no vote and no replica. Pure.

A *visitor* is a `Node` that a program starts without an app and without `data_dir`, and that joins a server. A *server*
is a node that may store state, and has an app or a `data_dir`. A script or notebook ends without notice. If it had a
vote, its end could cost the server its majority.

Each node decides once whether it is a visitor, from the members that it finds. So the nodes of a cluster that began
without a server keep their votes when a server joins. The autopilot (outside this module) lets one visitor break the
tie between two servers.

In a cluster without disks, only copies outlive a crash. There, two or more visitors that offer services count as
ordinary members.

In a member's Raft status, `visits` marks a visitor, `aside` a node that holds no Raft log, and `expect` the number of
nodes that bootstrapping waits for. `role` is empty for a node without a log.
"""

from collections.abc import Mapping

from fdn.runtime.membership.view import Member, NodeState

__all__ = ("is_nonvoting_visitor", "is_visitor", "visitors")

_LIVING = ("alive", "suspect")
_SERVING_MIN = 2  # with one server, these form the smallest group that survives a crash


def is_visitor(members: Mapping[str, Member], expect: int) -> bool | None:
    """Return whether a joining node without an app and `data_dir` is a visitor, or None while it cannot know."""
    others = [it for it in members.values() if not it.me and it.status != "left"]
    living = [it.raft_status for it in others if it.status in _LIVING]
    standings = [it for it in living if it is not None]
    if not living or len(standings) < len(living):
        return None
    # This node is needed to reach the expected number of nodes, so it is no visitor.
    if sum(it.expect == expect and not it.visits for it in standings) < expect:
        return False
    if any(map(_is_server, others)):
        return True
    has_vote = any(it.me and it.raft_status and it.raft_status.role for it in members.values())
    return False if has_vote or len(living) == len(others) else None  # a dead member may be a server


def visitors(members: Mapping[str, Member]) -> frozenset[str]:
    """Return the ids of the live visitors. Without a server there are none: they take votes and replicas too."""
    found = frozenset(node for node, it in members.items() if it.raft_status and it.raft_status.visits)
    if not found or not any(map(_is_server, members.values())):
        return frozenset()
    living = {node: it.raft_status for node, it in members.items() if it.raft_status and it.status in _LIVING}
    serving = {node for node, it in living.items() if it.serves}
    has_disk = any(it.storage == "disk" for it in living.values())
    return found if has_disk or len(serving) < _SERVING_MIN else found - serving


def is_nonvoting_visitor(member: Member, members: Mapping[str, Member]) -> bool:
    """Return whether a member is a server's visitor without a vote, so that its death costs the cluster nothing."""
    raft_status = member.raft_status
    return (
        raft_status is not None
        and raft_status.visits
        and not raft_status.role
        and any(map(_is_server, members.values()))
    )


def _is_server(member: Member) -> bool:
    raft_status = member.raft_status
    if raft_status is None or member.status not in _LIVING or raft_status.aside or raft_status.witness:
        return False
    # A server without a disk loses its state when it stops. So while it drains, the visitors may inherit that state.
    return raft_status.storage == "disk" or (raft_status.has_app and member.state is not NodeState.DRAINING)
