"""Flooding of membership claims on a partial overlay. Each neighbour gets each claim once, unless it sent that claim.

Random gossip (`dissemination`) sends a claim about log n times, to reach the members that random choice misses. With a
few fixed neighbours, that would send the claim to each of them several times. A flood reaches every node, and other
links make up for one link's loss. A node receives a claim at most about once per neighbour. When half the cluster
changes at once, as after a partition, redundant claims are the largest cost.
"""

import itertools
from collections.abc import Collection, MutableMapping
from typing import Final

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.messages import MemberClaim

__all__ = ("Flood",)

_NOBODY: Final = NodeId("")
_Waiting = dict[
    NodeId, tuple[MemberClaim, ...]
]  # subject -> the latest claim and its confirmations; the latest subject last


class Flood:
    """A queue of unsent claims for each neighbour. The size of the member table bounds each queue.

    While there is no neighbour, claims are queued under the key `_NOBODY`.
    """

    def __init__(self) -> None:
        self._waiting: dict[NodeId, _Waiting] = {_NOBODY: {}}

    def __bool__(self) -> bool:
        return any(self._waiting.values())

    def set_neighbours(self, peers: Collection[NodeId]) -> None:
        """Set the neighbours. A new neighbour starts with a copy of the longest queue."""
        if self._waiting.keys() != set(peers):
            longest = self._longest_queue()
            self._waiting = {peer: self._waiting.get(peer, dict(longest)) for peer in peers or (_NOBODY,)}

    def claims(self) -> list[MemberClaim]:
        """Return the claims of the longest queue."""
        return [claim for claims in self._longest_queue().values() for claim in claims]

    def put(self, claim: MemberClaim) -> None:
        """Queue a claim that has just been accepted. It replaces the queued claims about its subject."""
        subject, claims = claim.subject, (claim,)
        for waiting in self._waiting.values():
            waiting.pop(subject, None)
            waiting[subject] = claims

    def put_confirmation(self, claim: MemberClaim) -> None:
        """Queue a further accuser's suspicion beside the first one. The caller limits their number."""
        for waiting in self._waiting.values():
            waiting[claim.subject] = (*waiting.get(claim.subject, ()), claim)

    def forget(self, subject: NodeId) -> None:
        for waiting in self._waiting.values():
            waiting.pop(subject, None)

    def waiting_for(self, peer: NodeId) -> MutableMapping[NodeId, tuple[MemberClaim, ...]]:
        """Return a neighbour's queue, by subject. The caller removes the claims that the neighbour already knows."""
        return self._waiting.get(peer, {})

    def peers_behind(self, linked: list[NodeId]) -> list[NodeId]:
        """Return the given peers that still need a claim."""
        return [peer for peer in linked if self._waiting.get(peer)]

    def pick(self, peer: NodeId, count_max: int, sent_max: int) -> list[MemberClaim]:
        """Return up to `count_max` claims for one message, the latest first.

        A non-neighbour gets claims from the longest queue, which keeps them. `sent_max` applies only to random gossip.
        """
        waiting = self._waiting.get(peer)
        if waiting is None:
            waiting = dict(itertools.islice(reversed(self._longest_queue().items()), count_max))
        picked: list[MemberClaim] = []
        while waiting and (free_slots := count_max - len(picked)) > 0:
            subject, claims = waiting.popitem()
            picked += claims[:free_slots]
            if len(claims) > free_slots:
                waiting[subject] = claims[free_slots:]
        return picked

    def _longest_queue(self) -> _Waiting:
        return max(self._waiting.values(), key=len)
