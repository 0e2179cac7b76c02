"""Probes of members that are not neighbours. They find a member that died together with all its neighbours.

Under a partial overlay, a node periodically probes a random non-neighbour. During a mass failure, it also probes its
successor in a ring of all ids, so that one probe reaches each member.
"""

import math
import random
from collections.abc import Collection
from typing import Final

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.membership import Membership
from fdn.topologies.swim.messages import Status
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("Strangers",)

_LARGE_RARER: Final = 6  # multiplies the interval in a large cluster, which relies on the successor probes


class Strangers:
    """Chooses the non-neighbours to probe under a partial overlay. Under a full mesh it is idle.

    Attributes:
        due_at: When a random member is probed next.
    """

    def __init__(self, membership: Membership, settings: SwimSettings, rng: random.Random) -> None:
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
            self.due_at = now + self._pause_s()

    def take_successor(self, *, are_dying: bool) -> NodeId | None:
        """During a mass failure (`are_dying`), return the next live member in the ring, unless it was probed."""
        if not are_dying:
            self._successor = None
            return None
        table = self._membership.table
        if self._successor in table and table[self._successor].status is Status.ALIVE:
            return None
        me = _place(self._membership.me.subject)
        alive = [peer for peer, claim in table.items() if claim.status is Status.ALIVE]
        self._successor = min(alive, key=lambda peer: (_place(peer) < me, _place(peer)), default=None)
        return self._successor

    def take_random(self, now: float, *, is_crowded: bool) -> NodeId | None:
        """Return a random non-neighbour, if such a probe is due. During a join storm the probe is skipped."""
        if now < self.due_at:
            return None
        self.due_at = now + self._pause_s()
        others = [] if is_crowded else [it for it in self._membership.live() if it not in (self._neighbours or ())]
        return self._rng.choice(others) if others else None

    @property
    def is_large(self) -> bool:
        """Whether the overlay is partial and the cluster is large."""
        return self._neighbours is not None and self._membership.live_count >= self._settings.crowd_members_min

    def _pause_s(self) -> float:
        intervals = self._settings.stranger_intervals * (_LARGE_RARER if self.is_large else 1)
        return intervals * self._settings.probe_interval_s * self._rng.uniform(0.5, 1.5)


def _place(node: NodeId) -> str:
    """Return a node's ring position: its id reversed, so that the random suffix decides the order.

    Members with similar names often share a machine, and die together.
    """
    return node[::-1]
