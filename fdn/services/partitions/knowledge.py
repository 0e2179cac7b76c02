"""Tells "there are no partitions" from "this node does not know". Pure."""

from fdn.runtime.membership.view import View
from fdn.settings import Settings

__all__ = ("would_know",)


def would_know(view: View, settings: Settings) -> bool:
    """Return whether a living member, this node included, would gossip the partitions if they existed."""
    living = [it.standing for it in view.members.values() if it.standing and it.status in ("alive", "suspect")]
    if founded := [it for it in living if it.cluster_id]:
        # A stateless node keeps the cluster's id over a restart, but not the partitions' rows.
        return not all(it.stateless and it.storage == "disk" for it in founded)
    if settings.expect or any(it.expect for it in living):
        return False
    has_seeds = bool(settings.join or settings.discovery.looks)
    return not has_seeds or len(living) > 1 or any(it.founds for it in living)
