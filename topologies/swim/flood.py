"""News under an overlay of few links: each neighbour is told each thing once, unless it has told us.

To send a claim to random members some log n times (`dissemination`) makes up for whom chance leaves out. Where the
same few neighbours are met again and again that tells each of them several times. Over their links a flood reaches all,
and what one link loses comes over the others: a node hears a claim about as often as it has neighbours, at most.
While half the cluster is news, as after a partition, nothing costs more than what everybody knows already.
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
]  # subject -> the latest claim, and those of further accusers; latest last


class Flood:
    """What each neighbour still has to be told. Of the members that are remembered, so that their number bounds it."""

    def __init__(self) -> None:
        self._waiting: dict[NodeId, _Waiting] = {_NOBODY: {}}

    def __bool__(self) -> bool:
        return any(self._waiting.values())

    def follow(self, peers: Collection[NodeId]) -> None:
        """These are the neighbours now. A new one is told what another waits for, or what came while there was none."""
        if self._waiting.keys() != set(peers):
            most = self._most()
            self._waiting = {peer: self._waiting.get(peer, dict(most)) for peer in peers or (_NOBODY,)}

    def claims(self) -> list[MemberClaim]:
        """What somebody waits for."""
        return [claim for claims in self._most().values() for claim in claims]

    def put(self, claim: MemberClaim) -> None:
        """Spread a claim that just won; what was being said of its subject is out of date."""
        subject, claims = claim.subject, (claim,)
        for waiting in self._waiting.values():
            waiting.pop(subject, None)
            waiting[subject] = claims

    def put_confirmation(self, claim: MemberClaim) -> None:
        """Spread a further accuser's word beside that of the first. The caller bounds how many."""
        for waiting in self._waiting.values():
            waiting[claim.subject] = (*waiting.get(claim.subject, ()), claim)

    def forget(self, subject: NodeId) -> None:
        for waiting in self._waiting.values():
            waiting.pop(subject, None)

    def waiting_for(self, peer: NodeId) -> MutableMapping[NodeId, tuple[MemberClaim, ...]]:
        """What a neighbour has still to be told, by subject: the caller takes out what it knows."""
        return self._waiting.get(peer, {})

    def behind(self, linked: list[NodeId]) -> list[NodeId]:
        """Who of these has to be told something."""
        return [peer for peer in linked if self._waiting.get(peer)]

    def pick(self, peer: NodeId, count_max: int, sent_max: int) -> list[MemberClaim]:
        """Up to `count_max` claims for one message, the latest first. Who is no neighbour is told what others wait for.

        `sent_max` is for those who choose at random whom they tell.
        """
        waiting = self._waiting.get(peer)
        if waiting is None:
            waiting = dict(itertools.islice(reversed(self._most().items()), count_max))
        picked: list[MemberClaim] = []
        while waiting and (room := count_max - len(picked)) > 0:
            subject, claims = waiting.popitem()
            picked += claims[:room]
            if len(claims) > room:
                waiting[subject] = claims[room:]
        return picked

    def _most(self) -> _Waiting:
        return max(self._waiting.values(), key=len)
