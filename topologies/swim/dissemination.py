"""The gossip queue: the claims that still have to be piggybacked, and how often. SWIM section 4.1.

Each claim is piggybacked `retransmit_multiplier * ceil(log10(n + 1))` times. The claims that were sent least often go
first, so that old updates do not delay new ones. Under a partial overlay, `Flood` replaces this queue; both have the
same methods.
"""

import itertools
import math
from collections.abc import Collection, MutableMapping

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.messages import MemberClaim

__all__ = ("Dissemination", "transmissions_max")


def transmissions_max(retransmit_multiplier: int, member_count: int) -> int:
    """Return how often a claim is sent in a cluster of this size."""
    return retransmit_multiplier * max(1, math.ceil(math.log10(member_count + 1)))


class _News:
    """A queued claim with its transmission count. It is hashed by identity, so that lookups are cheap."""

    __slots__ = ("claim", "sent")

    def __init__(self, claim: MemberClaim) -> None:
        self.claim = claim
        self.sent = 0


class Dissemination:
    """The bounded queue of claims to piggyback.

    Args:
        subjects_max: Most members with queued claims. Past it the claim that was sent most often is dropped. Most
            members know it already, and push-pull reaches the rest.
    """

    def __init__(self, subjects_max: int) -> None:
        self._max = subjects_max
        # For each subject only the latest claim is queued, and for a suspicion also the confirmations of further
        # accusers.
        self._news: dict[NodeId, dict[NodeId, _News]] = {}  # subject -> origin of the claim -> queued claim
        # The same claims by transmission count, the latest last. Half the cluster may have queued claims at once.
        self._waiting: list[dict[_News, None]] = [{}]

    def __bool__(self) -> bool:
        return bool(self._news)

    def __len__(self) -> int:
        return sum(map(len, self._news.values()))

    def put(self, claim: MemberClaim) -> None:
        """Queue a claim that has just been accepted. It replaces the queued claims about its subject."""
        self.forget(claim.subject)
        if len(self._news) >= self._max:
            self.forget(next(news.claim.subject for level in reversed(self._waiting) for news in level))
        self._put(claim)

    def put_confirmation(self, claim: MemberClaim) -> None:
        """Queue a further accuser's suspicion beside the first one. The caller limits their number."""
        if claim.by not in self._news.get(claim.subject, ()):
            self._put(claim)

    def forget(self, subject: NodeId) -> None:
        for news in self._news.pop(subject, {}).values():
            del self._waiting[news.sent][news]

    def claims(self) -> list[MemberClaim]:
        """Return all queued claims."""
        return [news.claim for said in self._news.values() for news in said.values()]

    def follow(self, peers: Collection[NodeId]) -> None:
        """Do nothing: random gossip chooses its targets without regard to neighbours."""

    def waiting_for(self, peer: NodeId) -> MutableMapping[NodeId, object]:
        """Return an empty map: random gossip keeps no claims for a particular peer."""
        return {}

    def behind(self, linked: list[NodeId]) -> list[NodeId]:
        """Return all given peers: any of them may lack a claim."""
        return linked

    def pick(self, peer: NodeId, count_max: int, sent_max: int) -> list[MemberClaim]:
        """Return up to `count_max` claims for one message: the least sent first, and among those the latest.

        Each counts as sent once more, and leaves the queue after `sent_max` transmissions.
        """
        if not self._news:
            return []
        picked: list[MemberClaim] = []
        moved: list[list[_News]] = []
        for level in self._waiting:
            room = count_max - len(picked)
            if not room:
                break
            if level:
                latest = list(itertools.islice(reversed(level), room))
                if len(latest) == len(level):
                    level.clear()
                else:
                    for _ in latest:
                        level.popitem()
                picked += [news.claim for news in latest]
                moved.append(latest)
        for latest in moved:
            sent = latest[0].sent + 1
            if sent >= sent_max:
                for news in latest:
                    self._drop(news.claim)
                continue
            if len(self._waiting) == sent:
                self._waiting.append({})
            for news in latest:
                news.sent = sent
            self._waiting[sent].update(dict.fromkeys(latest))
        return picked

    def _put(self, claim: MemberClaim) -> None:
        news = self._news.setdefault(claim.subject, {})[claim.by] = _News(claim)
        self._waiting[0][news] = None

    def _drop(self, claim: MemberClaim) -> None:
        said = self._news[claim.subject]
        del said[claim.by]
        if not said:
            del self._news[claim.subject]
