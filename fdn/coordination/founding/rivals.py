"""Cluster ids, and the report when two consensus groups meet.

Two groups never merge. Ids sort so that both groups give the same advice: the group with the greater id restarts.
"""

import os
from collections.abc import Collection, Mapping
from typing import Final

__all__ = ("describe_groups", "new_cluster_id")

_SECONDS_MASK: Final = 0xFFFF_FFFF
_NAMES_MAX: Final = 4  # per list: the report travels in the node record


def new_cluster_id(wall_s: float, *, recovered: bool = False) -> str:
    """Make 16 hex digits. Recovered groups sort first, latest first; founded groups sort last, oldest first."""
    rank, seconds = ("00", ~int(wall_s)) if recovered else ("ff", int(wall_s))
    return f"{rank}{seconds & _SECONDS_MASK:08x}{os.urandom(3).hex()}"


def describe_groups(groups: Mapping[str, Collection[str]]) -> str:
    """Name the groups and the nodes to restart, given the known node names of each cluster id."""
    kept, *others = sorted(groups)
    listed = " and ".join(f"{it} ({_listed(groups[it])})" for it in sorted(groups))
    restart = _listed({name for it in others for name in groups[it]})
    return (
        f"consensus groups {listed} have met, and do not merge; to keep {kept}, restart {restart}: "
        f"first stop every node of {' and '.join(others)} and move its data_dir aside, which drops that group's data"
        "; if one group was filled by `fdn restore`, keep that one instead"
    )


def _listed(names: Collection[str]) -> str:
    more = len(names) - _NAMES_MAX
    return ", ".join(sorted(names)[:_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")
