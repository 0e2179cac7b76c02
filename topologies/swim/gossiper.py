"""Outgoing gossip: the claims to piggyback on each message, and the gossip rounds.

A *claim* is one statement about a member's status and incarnation. An *accusation* claims that a member is suspect or
dead, and a *refutation* is that member's ALIVE claim with a higher incarnation. A *partial overlay* is any topology but
a full mesh.
"""

import math
import random

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.dissemination import Dissemination, transmissions_max
from fdn.topologies.swim.flood import Flood
from fdn.topologies.swim.interface import Send
from fdn.topologies.swim.member_table import MemberTable
from fdn.topologies.swim.messages import Gossip, MemberClaim, Status
from fdn.topologies.swim.settings import SwimSettings
from fdn.topologies.swim.suspicion_timers import Suspicions

__all__ = ("Gossiper",)


class Gossiper:
    """One node's outgoing gossip.

    Attributes:
        queue: The queue of claims that still have to be sent.
        due_at: When to call `gossip` next, while the queue is not empty.
    """

    def __init__(
        self, membership: MemberTable, suspicions: Suspicions, settings: SwimSettings, rng: random.Random
    ) -> None:
        self._membership = membership
        self._suspicions = suspicions
        self._settings = settings
        self._rng = rng
        self._full_round_at = -math.inf  # the last round that could include silent suspects
        self.queue: Dissemination | Flood = Dissemination(subjects_max=settings.members_max)
        self.due_at = 0.0

    def on_overlay(self, *, is_partial: bool) -> None:
        """Choose the queue: flooding under a partial overlay, and random gossip otherwise. Queued claims carry over."""
        if is_partial != isinstance(self.queue, Flood):
            former, self.queue = self.queue, Flood() if is_partial else Dissemination(self._settings.members_max)
            for claim in former.claims():
                self.queue.put(claim)

    def spread(self, claim: MemberClaim, now: float, *, confirms: bool = False) -> None:
        """Queue an accepted claim, or a further accuser's confirmation."""
        if not self.queue:  # the queue was idle, so `due_at` may lie far in the past
            self.due_at = max(self.due_at, now)
        (self.queue.put_confirmation if confirms else self.queue.put)(claim)

    def gossip(self, linked: list[NodeId], now: float) -> list[Send]:
        """Run one gossip round: send queued claims to a few of the `linked` members."""
        self.due_at = now + self._settings.gossip_interval_s
        skipped = self._skipped_suspects(now)
        behind = [peer for peer in self.queue.peers_behind(linked) if peer not in skipped]
        chosen = self._rng.sample(behind, min(self._settings.gossip_fan, len(behind)))
        return [Send(peer, Gossip(claims)) for peer in chosen if (claims := self.claims_for(peer, now))]

    def claims_for(self, peer: NodeId, now: float) -> tuple[MemberClaim, ...]:
        """Return the claims for one message, first any accusation of `peer` itself (Lifeguard's buddy system)."""
        held = self._membership.get(peer)
        accusations = []
        if self._settings.tells_suspects and held is not None and held.status is not Status.ALIVE:
            accusations = [self._membership.with_age(held, now)]
        sent_max = transmissions_max(self._settings.retransmit_multiplier, self._membership.live_count + 1)
        return (
            *accusations,
            *self.queue.pick(peer, self._settings.claims_per_message_max - len(accusations), sent_max),
        )

    def corrections(self, claims: tuple[MemberClaim, ...], sender: NodeId) -> tuple[MemberClaim, ...]:
        """Return the refutations that the sender of `claims` has missed. It would declare those members dead."""
        refuted = []
        for claim in claims[: self._settings.claims_per_message_max]:
            if claim.status in (Status.SUSPECT, Status.DEAD) and claim.subject != sender:
                held = self._membership.get(claim.subject)
                if held is not None and held.status is Status.ALIVE and held.incarnation > claim.incarnation:
                    refuted.append(held)
        return tuple(refuted)

    def _skipped_suspects(self, now: float) -> set[NodeId]:
        """Return the silent suspects that this round skips.

        They get gossip only once per probe interval, because a stopped process must read all of it when it resumes.
        """
        if not self._suspicions or now >= self._full_round_at + self._settings.probe_interval_s:
            self._full_round_at = now
            return set()
        return self._suspicions.silent()
