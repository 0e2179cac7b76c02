"""The state of one node's SWIM core, which `Swim` and its `ClaimProcessor` share."""

import random
from collections.abc import Callable

from fdn.topologies.cluster_sizes import HUGE_MEMBERS
from fdn.topologies.identity import NodeId
from fdn.topologies.swim.awareness import LocalHealth
from fdn.topologies.swim.claim_history import ClaimHistory
from fdn.topologies.swim.cut_detector import AdvanceRefutation, CutDetector
from fdn.topologies.swim.gossiper import Gossiper
from fdn.topologies.swim.interface import (
    Effect,
)
from fdn.topologies.swim.join_storm import JoinStormDetector
from fdn.topologies.swim.mass_failure import MassFailureDetector
from fdn.topologies.swim.member_table import MemberTable
from fdn.topologies.swim.messages import (
    MemberClaim,
    Status,
)
from fdn.topologies.swim.non_neighbour_probes import NonNeighbourProbes
from fdn.topologies.swim.probe import Prober
from fdn.topologies.swim.push_pull import PushPullExchange
from fdn.topologies.swim.settings import SwimSettings
from fdn.topologies.swim.suspicion_timers import Suspicions

__all__ = ("LIVE", "SwimState")

LIVE = (Status.ALIVE, Status.SUSPECT)


class SwimState:
    """The components of the core, and the few values that both of its halves read and write.

    Attributes:
        is_joining: Whether this node waits for its first member list.
        neighbours: The members to which the overlay keeps links; None under a full mesh.
        out: The effects of the present input, in order.
    """

    def __init__(
        self, me: MemberClaim, settings: SwimSettings, rng: random.Random, is_host_silent: Callable[[NodeId], bool]
    ) -> None:
        self.membership = MemberTable(me, settings)
        self.awareness = LocalHealth(settings.health_score_max)
        self.prober = Prober(settings, self.awareness, rng)
        self.history = ClaimHistory(settings.statements_max)
        self.suspicions = Suspicions()
        self.gossiper = Gossiper(self.membership, self.suspicions, settings, rng)
        self.join_storm = JoinStormDetector(settings)
        self.non_neighbours = NonNeighbourProbes(self.membership, settings, rng)
        self.mass_failure = MassFailureDetector(settings)
        self.cuts = CutDetector(settings, is_host_silent)
        self.advance = AdvanceRefutation(settings)
        self.exchange = PushPullExchange(self.membership, settings, rng)
        self.is_joining = False
        self.neighbours: frozenset[NodeId] | None = None
        self.out: list[Effect] = []

    @property
    def has_preview(self) -> bool:
        """Whether this node is still joining, but already knows a huge member list: the seed's preview of its batch."""
        return self.is_joining and self.membership.live_count > HUGE_MEMBERS

    @property
    def has_left(self) -> bool:
        return self.membership.me.status is Status.LEFT

    def is_live(self, peer: NodeId) -> bool:
        """Return whether a peer is another member that is alive or suspect."""
        held = self.membership.get(peer)
        return held is not None and held.status in LIVE
