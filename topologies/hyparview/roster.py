"""HyParView's bounded excerpt of the member list: the departed members, and contacts to join through."""

import random
from collections.abc import Collection

from fdn.topologies.hyparview.messages import Peer
from fdn.topologies.identity import Incarnation, NodeId

__all__ = ("Roster",)


class Roster:
    """The dead members, which shuffles must not bring back, and a random sample of the live members.

    Args:
        contacts_max: Members kept to join through.
        gone_max: Dead and left members remembered; past it the oldest is forgotten.
        rng: Chooses the sample.
    """

    __slots__ = ("_contacts", "_contacts_max", "_gone", "_gone_max", "_rng", "_seen", "live_count")

    def __init__(self, contacts_max: int, gone_max: int, rng: random.Random) -> None:
        self._contacts_max = contacts_max
        self._gone_max = gone_max
        self._rng = rng
        self._contacts: dict[NodeId, Peer] = {}
        self._gone: dict[NodeId, Incarnation] = {}
        self._seen = 0  # members ever offered to the sample
        self.live_count = 0  # members that are alive or suspect, excluding this node

    def contacts(self, excluding: Collection[NodeId] = ()) -> list[Peer]:
        return [peer for node, peer in self._contacts.items() if node not in excluding]

    def is_gone(self, peer: Peer) -> bool:
        """Return whether membership believes this incarnation of a peer dead or left."""
        gone = self._gone.get(peer.node)
        return gone is not None and peer.incarnation <= gone

    def mark_alive(self, peer: Peer) -> None:
        """Record a live member. Reservoir sampling makes each member ever seen a contact with equal probability."""
        self._gone.pop(peer.node, None)
        if peer.node not in self._contacts:
            self._seen += 1
            if len(self._contacts) >= self._contacts_max:
                if self._rng.random() >= self._contacts_max / self._seen:
                    return
                del self._contacts[self._rng.choice(list(self._contacts))]
        self._contacts[peer.node] = peer

    def mark_gone(self, node: NodeId, incarnation: Incarnation | None) -> None:
        """Record that this incarnation is dead. With None, forget the member, so that it may enter a view again."""
        self._contacts.pop(node, None)
        self._gone.pop(node, None)
        if incarnation is not None:
            if len(self._gone) >= self._gone_max:
                del self._gone[next(iter(self._gone))]
            self._gone[node] = incarnation
