"""The eager and lazy neighbours of each tree. A neighbour is eager until it is pruned. Plumtree section 3.4.

An *eager* neighbour gets whole messages, and a *lazy* one only announcements. A tree is named by its *root*, the node
whose broadcasts it carries. `SHARED` names the tree of all roots that have none of their own.
"""

import math
from collections import OrderedDict

from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.messages import SHARED

__all__ = ("BroadcastTrees",)


class BroadcastTrees:
    """The neighbours, and which of them are lazy on the shared tree and on each per-root tree.

    Args:
        trees_max: Most per-root trees. Past it, the least recently used tree is evicted. If it is needed again, it
            restarts as a copy of the shared tree, which reaches every node.
        idle_s: A tree that has carried no message for this time may be evicted for another root's tree.
    """

    __slots__ = ("_idle_s", "_lazy", "_max", "_neighbors", "_shared", "_used_at")

    def __init__(self, trees_max: int, idle_s: float) -> None:
        self._max = trees_max
        self._idle_s = idle_s
        self._neighbors: dict[NodeId, None] = {}  # an ordered set: the order of a `set` of strings is not repeatable
        # the lazy neighbours of the shared tree
        self._shared: set[NodeId] = set()
        # the lazy neighbours of each root's tree, the least recently used tree first
        self._lazy: OrderedDict[NodeId, set[NodeId]] = OrderedDict()
        self._used_at: dict[NodeId, float] = {}  # time of each tree's last message; absent if it has carried none

    def __contains__(self, peer: NodeId) -> bool:
        """Return whether a peer is a neighbour."""
        return peer in self._neighbors

    @property
    def neighbor_count(self) -> int:
        return len(self._neighbors)

    @property
    def root_count(self) -> int:
        """The number of per-root trees."""
        return len(self._lazy)

    def add(self, peer: NodeId) -> None:
        """Add a neighbour. It is eager on every tree until it is pruned."""
        self._neighbors[peer] = None

    def remove(self, peer: NodeId) -> None:
        self._neighbors.pop(peer, None)
        self._shared.discard(peer)
        for lazy in self._lazy.values():
            lazy.discard(peer)

    def has_capacity(self, root: NodeId, now: float) -> bool:
        """Return whether a root can have its own tree without evicting a tree that is in use."""
        if root in self._lazy or len(self._lazy) < self._max:
            return True
        return now - self._used_at.get(next(iter(self._lazy)), -math.inf) > self._idle_s

    def use(self, tree: NodeId, now: float) -> None:
        """Record that a message has travelled on a tree."""
        if tree != SHARED:
            self._lazy_set(tree)
            self._used_at[tree] = now

    def eager_push_peers(self, tree: NodeId) -> list[NodeId]:
        lazy = self._lazy_set(tree)
        return [peer for peer in self._neighbors if peer not in lazy]

    def lazy_push_peers(self, tree: NodeId) -> list[NodeId]:
        lazy = self._lazy_set(tree)
        return [peer for peer in self._neighbors if peer in lazy]

    def is_eager(self, tree: NodeId, peer: NodeId) -> bool:
        return peer in self._neighbors and peer not in self._lazy_set(tree)

    def make_eager(self, tree: NodeId, peer: NodeId) -> None:
        """Make a neighbour eager on a tree. A peer that is not a neighbour is ignored."""
        if peer in self._neighbors:
            self._lazy_set(tree).discard(peer)

    def make_lazy(self, tree: NodeId, peer: NodeId) -> None:
        """Make a neighbour lazy on a tree. A peer that is not a neighbour is ignored."""
        if peer in self._neighbors:
            self._lazy_set(tree).add(peer)

    def _lazy_set(self, tree: NodeId) -> set[NodeId]:
        """Return a tree's set of lazy neighbours. An unknown tree is created as a copy of the shared one."""
        if tree == SHARED:
            return self._shared
        lazy = self._lazy.get(tree)
        if lazy is None:
            if len(self._lazy) >= self._max:
                self._used_at.pop(self._lazy.popitem(last=False)[0], None)
            lazy = self._lazy[tree] = set(self._shared)
        self._lazy.move_to_end(tree)
        return lazy
