"""Which members hold state. Pure.

Only a disk stores: a member without one loses its data and its identity when its process ends. Among disks, a stated
`data_dir` outranks a default folder, which may lie in a container or on a laptop. Both outrank a temporary folder.
"""

from collections.abc import Mapping
from typing import Final

from fdn.errors import ConfigError
from fdn.runtime.membership.version_gate import has_format
from fdn.runtime.membership.view import Member, Standing

__all__ = (
    "has_disk",
    "has_lasting_disk",
    "is_nonvoting_visitor",
    "is_volatile",
    "memory_holders",
    "no_disk_error",
    "outranked_members",
    "sees_disk",
)

_LIVING: Final = ("alive", "suspect")


def is_volatile(raft_status: Standing | None) -> bool:
    """Return whether a member reports that it would hold the log in memory only."""
    return raft_status is not None and raft_status.storage == "memory" and not raft_status.witness


def has_disk(member: Member) -> bool:
    """Return whether a member lives, and can store data in a directory."""
    status = member.raft_status
    return status is not None and member.status in _LIVING and status.storage == "disk" and not status.stateless


def has_lasting_disk(member: Member) -> bool:
    """Return whether a member lives, and can store data in a directory that outlives its process."""
    return has_disk(member) and member.raft_status is not None and member.raft_status.folder != "temporary"


def sees_disk(members: Mapping[str, Member]) -> bool:
    """Return whether a living member can store data."""
    return any(map(has_disk, members.values()))


def outranked_members(members: Mapping[str, Member]) -> frozenset[str]:
    """Return the ids of the members that get no new vote or replica, because a member has a better place for data."""
    ranks = {
        node: (status.storage == "disk", status.folder != "temporary", not status.folder)
        for node, member in members.items()
        if (status := member.raft_status) and member.status in _LIVING and not (status.aside or status.witness)
    }
    best = max(ranks.values(), default=None)
    return frozenset(node for node, rank in ranks.items() if rank != best)


def memory_holders(members: Mapping[str, Member]) -> list[Member]:
    """Return the living members of 0.6.0 if no other member has a disk. They may hold data only in memory."""
    if any(has_disk(it) and not it.me for it in members.values()):
        return []
    volatile = (it for it in members.values() if it.status in _LIVING and is_volatile(it.raft_status))
    return [it for it in volatile if not (it.is_stateless or has_format(it.version, "data_on_disks"))]


def no_disk_error(what: str) -> ConfigError:
    """Return the refusal of a stored write in a cluster without a disk."""
    return ConfigError(
        f"the cluster cannot store {what}, because no member has a data_dir",
        hint='give the first node a data_dir; with data_dir=":temp:", the data ends with that node',
    )


def is_nonvoting_visitor(member: Member, members: Mapping[str, Member]) -> bool:
    """Return whether a member is a script or notebook without a vote, beside a member with a disk or an app."""
    status = member.raft_status
    return status is not None and status.visits and not status.role and any(map(_is_server, members.values()))


def _is_server(member: Member) -> bool:
    status = member.raft_status
    return has_disk(member) or (status is not None and member.status in _LIVING and status.has_app and not status.aside)
