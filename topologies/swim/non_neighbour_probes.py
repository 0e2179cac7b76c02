"""Probes of members that are not neighbours. They find a member that died together with all its neighbours.

Under a partial overlay, a node periodically probes a random non-neighbour. During a mass failure, it also probes its
successor in a ring of all ids, so that one probe reaches each member.
"""

import math
import random
from collections.abc import Collection
from typing import Final

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.member_table import MemberTable
from fdn.topologies.swim.messages import Status
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("NonNeighbourProbes",)

_LARGE_INTERVAL_FACTOR: Final = 6  # multiplies the interval in a large cluster, which relies on the successor probes


class NonNeighbourProbes:
    """Chooses the non-neighbours to probe under a partial overlay. Under a full mesh it is idle.

    Attributes:
        due_at: When a random member is probed next.
    """

    def __init__(self, membership: MemberTable, settings: SwimSettings, rng: random.Random) -> None:
        self._membership = membership
        self._settings = settings
        self._rng = rng
        self._neighbours: Collection[NodeId] | None = None
        self._successor: NodeId | None = None  # the successor that was probed last
        self.due_at = math.inf

    def on_neighbours(self, peers: Collection[NodeId] | None, now: float) -> None:
        """Set the neighbours; None stands for all members."""
        self._neighbours = peers
        if peers is None:
            self.due_at = math.inf
        elif self.due_at == math.inf:
            self.due_at = now + self._next_interval_s()

    def take_successor(self, *, is_mass_failure: bool) -> NodeId | None:
        """During a mass failure (`is_mass_failure`), return the next live member in the ring, unless it was probed."""
        if not is_mass_failure:
            self._successor = None
            return None
        table = self._membership.table
        if self._successor in table and table[self._successor].status is Status.ALIVE:
            return None
        me = _ring_position(self._membership.me.subject)
        alive = [peer for peer, claim in table.items() if claim.status is Status.ALIVE]
        # the nearest position after this node's; lower positions sort last, which closes the ring
        self._successor = min(alive, key=lambda peer: (_ring_position(peer) < me, _ring_position(peer)), default=None)
        return self._successor

    def take_random(self, now: float, *, is_join_storm: bool) -> NodeId | None:
        """Return a random non-neighbour, if such a probe is due. During a join storm the probe is skipped."""
        if now < self.due_at:
            return None
        self.due_at = now + self._next_interval_s()
        others = [] if is_join_storm else [it for it in self._membership.live() if it not in (self._neighbours or ())]
        return self._rng.choice(others) if others else None

    @property
    def is_large(self) -> bool:
        """Whether the overlay is partial and the cluster is large."""
        # `crowd_members_min` is the size from which a cluster counts as large
        return self._neighbours is not None and self._membership.live_count >= self._settings.crowd_members_min

    def _next_interval_s(self) -> float:
        # `stranger_intervals` counts the probe intervals between two probes of a non-neighbour
        intervals = self._settings.stranger_intervals * (_LARGE_INTERVAL_FACTOR if self.is_large else 1)
        return intervals * self._settings.probe_interval_s * self._rng.uniform(0.5, 1.5)


def _ring_position(node: NodeId) -> str:
    """Return a node's ring position: its id reversed, so that the random suffix decides the order.

    Members with similar names often share a machine, and die together.
    """
    return node[::-1]
