"""The passive view: backup peers that replace failed neighbours. HyParView sections 4.1 and 4.4."""

import random
from collections.abc import Collection, Iterable, Iterator

from fdn.topologies.hyparview.messages import Peer
from fdn.topologies.identity import NodeId

__all__ = ("PassiveView",)


class PassiveView:
    """A bounded random sample of the peers that are not neighbours.

    Args:
        peers_max: Size limit. Past it, each new peer evicts an old one.
        rng: Chooses the peer to evict.
    """

    # Two parallel lists take a third of the memory of a dict, and at this length are no slower to search.
    __slots__ = ("_max", "_nodes", "_peers", "_rng")

    def __init__(self, peers_max: int, rng: random.Random) -> None:
        self._max = peers_max
        self._rng = rng
        self._nodes: list[NodeId] = []
        self._peers: list[Peer] = []

    def __len__(self) -> int:
        return len(self._nodes)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._nodes)

    def __contains__(self, node: NodeId) -> bool:
        return node in self._nodes

    @property
    def is_full(self) -> bool:
        return len(self._nodes) >= self._max

    def add(self, peer: Peer, evict_first: Iterable[NodeId] = ()) -> None:
        """Remember a peer. For a known peer, keep the later incarnation.

        Args:
            evict_first: The peers to evict first. Peers sent in a shuffle are now in the partner's view, so evicting
                them keeps the views different (section 4.4).
        """
        if peer.node in self._nodes:
            at = self._nodes.index(peer.node)
            if peer.incarnation > self._peers[at].incarnation:
                self._peers[at] = peer
        elif self.is_full:
            at = self._eviction_index(evict_first)
            self._nodes[at], self._peers[at] = peer.node, peer
        else:
            self._nodes.append(peer.node)
            self._peers.append(peer)

    def discard(self, node: NodeId) -> Peer | None:
        """Remove a peer and return it; None if it was not in the view."""
        if node not in self._nodes:
            return None
        at = self._nodes.index(node)
        del self._nodes[at]
        return self._peers.pop(at)

    def sample(self, count: int) -> list[Peer]:
        """Return up to `count` random peers."""
        return list(self._peers) if count >= len(self._peers) else self._rng.sample(self._peers, count)

    def choose(self, excluding: Collection[NodeId]) -> Peer | None:
        """Return a random peer that is not in `excluding`; None if there is none."""
        candidates = [peer for peer in self._peers if peer.node not in excluding]
        return self._rng.choice(candidates) if candidates else None

    def _eviction_index(self, evict_first: Iterable[NodeId]) -> int:
        for node in evict_first:
            if node in self._nodes:
                return self._nodes.index(node)
        return self._rng.randrange(len(self._nodes))
