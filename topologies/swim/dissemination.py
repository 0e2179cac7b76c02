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


class _QueuedClaim:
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
        self._queued: dict[NodeId, dict[NodeId, _QueuedClaim]] = {}  # subject -> origin of the claim -> queued claim
        # The same claims by transmission count, the latest last. Half the cluster may have queued claims at once.
        self._waiting: list[dict[_QueuedClaim, None]] = [{}]

    def __bool__(self) -> bool:
        return bool(self._queued)

    def __len__(self) -> int:
        return sum(map(len, self._queued.values()))

    def put(self, claim: MemberClaim) -> None:
        """Queue a claim that has just been accepted. It replaces the queued claims about its subject."""
        self.forget(claim.subject)
        if len(self._queued) >= self._max:
            self.forget(next(queued.claim.subject for level in reversed(self._waiting) for queued in level))
        self._put(claim)

    def put_confirmation(self, claim: MemberClaim) -> None:
        """Queue a further accuser's suspicion beside the first one. The caller limits their number."""
        if claim.by not in self._queued.get(claim.subject, ()):
            self._put(claim)

    def forget(self, subject: NodeId) -> None:
        for queued in self._queued.pop(subject, {}).values():
            del self._waiting[queued.sent][queued]

    def claims(self) -> list[MemberClaim]:
        """Return all queued claims."""
        return [queued.claim for by_origin in self._queued.values() for queued in by_origin.values()]

    def set_neighbours(self, peers: Collection[NodeId]) -> None:
        """Do nothing: random gossip chooses its targets without regard to neighbours."""

    def waiting_for(self, peer: NodeId) -> MutableMapping[NodeId, object]:
        """Return an empty map: random gossip keeps no claims for a particular peer."""
        return {}

    def peers_behind(self, linked: list[NodeId]) -> list[NodeId]:
        """Return all given peers: any of them may lack a claim."""
        return linked

    def pick(self, peer: NodeId, count_max: int, sent_max: int) -> list[MemberClaim]:
        """Return up to `count_max` claims for one message: the least sent first, and among those the latest.

        Each counts as sent once more, and leaves the queue after `sent_max` transmissions.
        """
        if not self._queued:
            return []
        picked: list[MemberClaim] = []
        moved: list[list[_QueuedClaim]] = []
        for level in self._waiting:
            free_slots = count_max - len(picked)
            if not free_slots:
                break
            if level:
                latest = list(itertools.islice(reversed(level), free_slots))
                if len(latest) == len(level):
                    level.clear()
                else:
                    for _ in latest:
                        level.popitem()
                picked += [queued.claim for queued in latest]
                moved.append(latest)
        for latest in moved:
            sent = latest[0].sent + 1
            if sent >= sent_max:
                for queued in latest:
                    self._drop(queued.claim)
                continue
            if len(self._waiting) == sent:
                self._waiting.append({})
            for queued in latest:
                queued.sent = sent
            self._waiting[sent].update(dict.fromkeys(latest))
        return picked

    def _put(self, claim: MemberClaim) -> None:
        queued = self._queued.setdefault(claim.subject, {})[claim.by] = _QueuedClaim(claim)
        self._waiting[0][queued] = None

    def _drop(self, claim: MemberClaim) -> None:
        by_origin = self._queued[claim.subject]
        del by_origin[claim.by]
        if not by_origin:
            del self._queued[claim.subject]
