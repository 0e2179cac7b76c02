"""Outgoing gossip: the claims to piggyback on each message, and the gossip rounds."""

import math
import random

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.dissemination import Dissemination, transmissions_max
from fdn.topologies.swim.flood import Flood
from fdn.topologies.swim.interface import Send
from fdn.topologies.swim.membership import Membership
from fdn.topologies.swim.messages import Gossip, MemberClaim, Status
from fdn.topologies.swim.settings import SwimSettings
from fdn.topologies.swim.suspicion import Suspicions

__all__ = ("Teller",)


class Teller:
    """One node's outgoing gossip.

    Attributes:
        news: The queue of claims that still have to be sent.
        due_at: When to call `gossip` next, while the queue is not empty.
    """

    def __init__(
        self, membership: Membership, suspicions: Suspicions, settings: SwimSettings, rng: random.Random
    ) -> None:
        self._membership = membership
        self._suspicions = suspicions
        self._settings = settings
        self._rng = rng
        self._all_told_at = -math.inf  # the last round that could include silent suspects
        self.news: Dissemination | Flood = Dissemination(subjects_max=settings.members_max)
        self.due_at = 0.0

    def on_overlay(self, *, has_few_links: bool) -> None:
        """Choose the queue: flooding under a partial overlay, and random gossip otherwise. Queued claims carry over."""
        if has_few_links != isinstance(self.news, Flood):
            former, self.news = self.news, Flood() if has_few_links else Dissemination(self._settings.members_max)
            for claim in former.claims():
                self.news.put(claim)

    def spread(self, claim: MemberClaim, now: float, *, confirms: bool = False) -> None:
        """Queue an accepted claim, or a further accuser's confirmation."""
        if not self.news:  # the queue was idle, so `due_at` may lie far in the past
            self.due_at = max(self.due_at, now)
        (self.news.put_confirmation if confirms else self.news.put)(claim)

    def gossip(self, linked: list[NodeId], now: float) -> list[Send]:
        """Run one gossip round: send queued claims to a few of the `linked` members."""
        self.due_at = now + self._settings.gossip_interval_s
        spared = self._spared(now)
        behind = [peer for peer in self.news.behind(linked) if peer not in spared]
        chosen = self._rng.sample(behind, min(self._settings.gossip_fan, len(behind)))
        return [Send(peer, Gossip(claims)) for peer in chosen if (claims := self.claims_for(peer, now))]

    def claims_for(self, peer: NodeId, now: float) -> tuple[MemberClaim, ...]:
        """Return the claims for one message, first any accusation of `peer` itself (Lifeguard's buddy system)."""
        held = self._membership.get(peer)
        against = []
        if self._settings.tells_suspects and held is not None and held.status is not Status.ALIVE:
            against = [self._membership.dated(held, now)]
        sent_max = transmissions_max(self._settings.retransmit_multiplier, self._membership.live_count + 1)
        return (*against, *self.news.pick(peer, self._settings.claims_per_message_max - len(against), sent_max))

    def corrections(self, claims: tuple[MemberClaim, ...], sender: NodeId) -> tuple[MemberClaim, ...]:
        """Return the refutations that the sender of `claims` has missed. It would declare those members dead."""
        refuted = []
        for claim in claims[: self._settings.claims_per_message_max]:
            if claim.status in (Status.SUSPECT, Status.DEAD) and claim.subject != sender:
                held = self._membership.get(claim.subject)
                if held is not None and held.status is Status.ALIVE and held.incarnation > claim.incarnation:
                    refuted.append(held)
        return tuple(refuted)

    def _spared(self, now: float) -> set[NodeId]:
        """Return the silent suspects that this round skips.

        They get gossip only once per probe interval, because a stopped process must read all of it when it resumes.
        """
        if not self._suspicions or now >= self._all_told_at + self._settings.probe_interval_s:
            self._all_told_at = now
            return set()
        return self._suspicions.silent()
