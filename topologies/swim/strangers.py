"""Chooses the probes of members that are no neighbours. They find a member that died together with all its neighbours.

A node probes a random member now and then. After many deaths at once, it also probes its successor in the order of
ids, so that one probe reaches each member.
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

_LARGE_RARER: Final = 6  # times; a large cluster relies on the successors
_RING_SUSPECTS: Final = 3  # at once, from which some members may have died with all their neighbours
_RING_INTERVALS: Final = 3.0  # after the latest of these suspicions


class Strangers:
    """The probes outside an overlay of few links. A full mesh has none.

    Attributes:
        due_at: When a random member is probed next.
        ring_until: Until when the successor is probed.
    """

    def __init__(self, membership: Membership, settings: SwimSettings, rng: random.Random) -> None:
        self._membership = membership
        self._settings = settings
        self._rng = rng
        self._neighbours: Collection[NodeId] | None = None
        self._successor: NodeId | None = None  # the latest that was probed
        self.due_at = math.inf
        self.ring_until = -math.inf

    def on_neighbours(self, peers: Collection[NodeId] | None, now: float) -> None:
        """Set the neighbours; None stands for all members."""
        self._neighbours = peers
        if peers is None:
            self.due_at = math.inf
        elif self.due_at == math.inf:
            self.due_at = now + self._pause_s()

    def on_suspect(self, suspects: int, now: float) -> None:
        """A further member is suspect, which makes `suspects` in all."""
        if self._neighbours is None or not self._is_large or suspects < _RING_SUSPECTS:
            return
        if now >= self.ring_until:
            self._successor = None
        self.ring_until = now + _RING_INTERVALS * self._settings.probe_interval_s

    def take_successor(self, now: float) -> NodeId | None:
        """Return the next living member in the order of ids, if it needs a probe and has had none."""
        if now >= self.ring_until:
            return None
        me = self._membership.me.subject
        alive = [peer for peer, claim in self._membership.table.items() if claim.status is Status.ALIVE]
        former, self._successor = self._successor, min(alive, key=lambda peer: (peer < me, peer), default=None)
        return None if self._successor == former else self._successor

    def take_random(self, now: float, *, is_crowded: bool) -> NodeId | None:
        """Return a random member that is no neighbour, if its probe is due. A crowd skips this probe."""
        if now < self.due_at:
            return None
        self.due_at = now + self._pause_s()
        others = [] if is_crowded else [it for it in self._membership.live() if it not in (self._neighbours or ())]
        return self._rng.choice(others) if others else None

    @property
    def _is_large(self) -> bool:
        return self._membership.live_count >= self._settings.crowd_members_min

    def _pause_s(self) -> float:
        intervals = self._settings.stranger_intervals * (_LARGE_RARER if self._is_large else 1)
        return intervals * self._settings.probe_interval_s * self._rng.uniform(0.5, 1.5)
