"""Push-pull: two members compare their member lists, and exchange them whole if they differ. It repairs lost gossip."""

import random
from typing import Final

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.interface import Send
from fdn.topologies.swim.member_table import MemberTable
from fdn.topologies.swim.messages import Compare, PushPull
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("PUSH_PULL_SCALE_MEMBERS", "PushPullExchange")

PUSH_PULL_SCALE_MEMBERS: Final = 32  # above this many members the interval grows; memberlist's pushPullScale


class PushPullExchange:
    """One node's side of push-pull.

    Attributes:
        due_at: When this node next compares its list with a random member's.
    """

    def __init__(self, membership: MemberTable, settings: SwimSettings, rng: random.Random) -> None:
        self._membership = membership
        self._settings = settings
        self._rng = rng
        self._sent_at: dict[NodeId, float] = {}  # when each live member last got the whole list
        self.due_at = 0.0

    def schedule(self, now: float) -> None:
        """Set `due_at` to the next regular comparison."""
        # 0 up to `PUSH_PULL_SCALE_MEMBERS` members, and one more each time the cluster doubles
        doublings = (max(0, self._membership.live_count - 1) // PUSH_PULL_SCALE_MEMBERS).bit_length()
        self.due_at = now + self._settings.push_pull_interval_s * (1 + doublings) * self._rng.uniform(0.75, 1.25)

    def compare(self, peer: NodeId) -> Send:
        """Return a `Send` with a digest of the member list. The whole list is large, and two lists seldom differ."""
        return Send(peer, Compare(self._membership.summary(), (self._membership.me,)))

    def push(self, *peers: NodeId, now: float, reply: bool) -> list[Send]:
        """Return the `Send`s that give each peer the whole list. If `reply`, they request the peer's list in return."""
        claims, size = self._membership.claims(now), self._settings.push_pull_claims_max
        parts = [PushPull(tuple(claims[at : at + size]), reply and at == 0) for at in range(0, len(claims), size)]
        self._sent_at |= dict.fromkeys(peers, now)
        return [Send(peer, part) for part in parts for peer in peers]

    def reply_with_list(self, peer: NodeId, now: float, *, reply: bool) -> list[Send]:
        """Reply with the whole list, at most once per probe interval.

        The limit exists because both sides of a new connection request the list, and a hostile peer may request it
        often.
        """
        sent_at = self._sent_at.get(peer)
        if sent_at is not None and now - sent_at < self._settings.probe_interval_s:
            return []
        return self.push(peer, now=now, reply=reply)

    def forget(self, peer: NodeId) -> None:
        """Lift the rate limit for a peer that died, left, restarted or lost its link: it may lack what it was sent."""
        self._sent_at.pop(peer, None)
