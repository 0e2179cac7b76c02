"""The interests of all members, indexed by pattern, and the place of each client's subscription. Pure.

An update costs time only for the changed interests.
"""

from collections.abc import Iterable
from typing import NamedTuple

from fdn.messages.offers import Interest
from fdn.messages.subject_matching import PatternTrie, is_pattern

__all__ = ("InterestIndex", "Place")


class Place(NamedTuple):
    """The newest connection on which a client has a subscription. `is_lost` says that this connection has ended."""

    node: str
    epoch: int
    is_lost: bool


class InterestIndex:
    """The interests by pattern.

    Attributes:
        patterns: Each valid interest, with its node's id.
        places: The place of each client's subscription, by its `Subscriber.id`.
        moved: The `Subscriber.id` and the epoch of each subscription that has `Subscriber.moved`.
        lost: The node id and the `Subscriber.id` of each lost subscription, also if it has a newer place.
    """

    def __init__(self) -> None:
        self.patterns: PatternTrie[tuple[str, Interest]] = PatternTrie()
        self.places: dict[str, Place] = {}
        self.moved: set[tuple[str, int]] = set()
        self.lost: set[tuple[str, str]] = set()
        self._lost_at: dict[tuple[str, int], str] = {}  # the node of each lost subscription, by its id and epoch

    def update(self, removed: Iterable[tuple[str, Interest]], added: Iterable[tuple[str, Interest]]) -> None:
        """Remove and then add some interests, each with its node's id."""
        for node, interest in removed:
            self._remove(node, interest)
        for node, interest in added:
            if is_pattern(interest.pattern):
                self._add(node, interest)

    def _add(self, node: str, interest: Interest) -> None:
        self.patterns.add(interest.pattern, (node, interest))
        for client in (it for it in interest.members if it.epoch):
            known = self.places.get(client.id)
            if known is None or (known.epoch, not known.is_lost) < (client.epoch, not interest.lost):
                self.places[client.id] = Place(node, client.epoch, interest.lost)
            if interest.lost:
                self.lost.add((node, client.id))
                self._lost_at[client.id, client.epoch] = node
            elif client.moved:
                self.moved.add((client.id, client.epoch))

    def _remove(self, node: str, interest: Interest) -> None:
        self.patterns.discard(interest.pattern, (node, interest))
        for client in interest.members:
            if self.places.get(client.id) == (node, client.epoch, interest.lost):
                del self.places[client.id]
                # A restarted node's record may list the clients of its former process for a moment.
                if not interest.lost and (former := self._lost_at.get((client.id, client.epoch))) is not None:
                    self.places[client.id] = Place(former, client.epoch, is_lost=True)
            if interest.lost:
                self.lost.discard((node, client.id))
                if self._lost_at.get((client.id, client.epoch)) == node:
                    del self._lost_at[client.id, client.epoch]
            else:
                self.moved.discard((client.id, client.epoch))
