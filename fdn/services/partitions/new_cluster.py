"""Decides whether a cluster is new, so that a node without consensus may report that no partitions exist. Pure.

Otherwise the node cannot distinguish "there are no partitions" from "this node has not learned of them".
"""

from fdn.runtime.membership.view import View
from fdn.settings import Settings

__all__ = ("is_new_cluster",)


def is_new_cluster(view: View, settings: Settings) -> bool:
    """Return whether the members show a new cluster. After the bootstrap, only a majority of the voters can know."""
    living = view.raft_statuses()
    if view.is_bootstrapped or settings.expect or any(it.expect for it in living):
        return False
    if any(it.reachable and it.standing is None for it in view.members.values()):  # its record has not arrived yet
        return False
    has_seeds = bool(settings.join or settings.discovery.looks)
    return not has_seeds or len(living) > 1 or any(it.founds for it in living)
