"""Cluster ids, and the report of a split brain: two Raft groups that have met.

Two groups never merge. Both groups give the same advice: keep the group that an operator has restored or recovered
last, or else the older group.
"""

import re
from collections.abc import Collection, Mapping
from typing import Final

from fdn.values.entropy import random_bytes
from fdn.values.text import first_names

__all__ = ("describe_groups", "is_recovered_after", "new_cluster_id")

_SECONDS_MASK: Final = 0xFFFF_FFFF
_NAMES_MAX: Final = 4  # per list: the report travels in the node record


def new_cluster_id(wall_s: float, *, recovered: bool = False) -> str:
    """Return a new id of 16 hex digits. Recovered groups sort first, latest first; others follow, oldest first."""
    # The id is a rank, a time and random digits. The inverted time makes a later recovery sort first.
    rank, seconds = ("00", ~int(wall_s)) if recovered else ("ff", int(wall_s))
    return f"{rank}{seconds & _SECONDS_MASK:08x}{random_bytes(3).hex()}"


def describe_groups(groups: Mapping[str, Collection[str]], restored_at: Mapping[str, int] | None = None) -> str:
    """Return the report for the operator: the groups, the group to keep, and the nodes to restart.

    Args:
        groups: The known node names of each cluster id.
        restored_at: When another cluster's backup was restored into a group, in seconds since 1970, by cluster id.
    """
    restores = restored_at or {}
    kept, *others = sorted(groups, key=lambda it: (-max(restores.get(it, 0), _recovered_at(it)), it))
    listed = " and ".join(f"{it} ({first_names(sorted(groups[it]), _NAMES_MAX)})" for it in sorted(groups))
    restart = first_names(sorted({name for it in others for name in groups[it]}), _NAMES_MAX)
    exception = ""
    if restores.get(kept, 0) > _recovered_at(kept):
        why = f"{kept} was filled by `fdn restore`, and lacks what was written elsewhere after that backup"
    elif _recovered_at(kept):
        why = f"{kept} was recovered; `fdn raft recover DIR --into {kept}` lets a directory bring its streams along"
    else:
        why = f"{kept} is older; if only the other group holds your data, swap the roles"
        # A stateless node remembers its group for as long as it runs, also after that group's last voter has gone.
        exception = f"if only stateless nodes remain of {kept}, restart only those, with no old data_dir; otherwise, "
    return (
        f"consensus groups {listed} have met, and do not merge; {exception}to keep {kept}, restart {restart}: "
        f"first stop every node of {' and '.join(others)}, stateless ones too, and move its data_dir aside; "
        f"that group's data stays there, and returns if you start them apart; {why}"
    )


def is_recovered_after(cluster_id: str, other: str) -> bool:
    """Return whether a recovery has made the cluster `cluster_id` after the cluster `other` began."""
    bootstrapped_at = int(other[2:10], 16) if re.fullmatch("ff[0-9a-f]{14}", other) else 0
    return _recovered_at(cluster_id) > (bootstrapped_at or _recovered_at(other))


def _recovered_at(cluster_id: str) -> int:
    return ~int(cluster_id[2:10], 16) & _SECONDS_MASK if re.fullmatch("00[0-9a-f]{14}", cluster_id) else 0
