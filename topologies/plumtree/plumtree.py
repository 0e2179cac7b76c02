"""Plumtree: broadcast that costs one message per node, and repairs its tree after failures.

The problem: flooding an overlay is reliable, but sends each message several times to every node. A tree sends it once,
but breaks with each failed node. Plumtree (Leitao, Pereira, Rodrigues, SRDS 2007, "Epidemic Broadcast Trees") grows a
tree inside a gossip overlay. A message is pushed to the *eager* neighbours, and only announced to the *lazy* ones. A
node that gets a message twice prunes the later sender, so the eager links soon form a tree. A node that gets an
announcement, but not the message, grafts the announcer back in. The lazy links thus repair the tree.

Invariants: each message is delivered once. A neighbour is either eager or lazy on each tree. A node that has delivered
a message pushes or announces it to every neighbour except its sender.

Where we depart from the paper, and why:

- A *root* (the origin of a broadcast) that sends often gets its own tree. A shared tree is shallow for the root that
  formed it and deep for the others, which the paper accepts. A root's own tree begins as a copy of the shared tree,
  which reaches every node from any root. The optimisation of section 3.8 then shortens it. The number of such trees is
  bounded.
- All other roots use the shared tree, and their traffic keeps it pruned. An unused tree gains an eager link with each
  new neighbour until it floods, and so would its copies.
- Announcements are batched briefly (the paper allows it, and measures without). An announcement that arrives after its
  message may still reveal a shorter path, so the rounds are compared then, too.
- An id is (root, boot generation, number), so deduplication needs a low-water mark per root instead of a list of ids.
- An announced message that no peer sends is `Missed`. Anti-entropy fetches it, and reports it with `Learned`. It also
  fetches messages that were never announced, for example while the node had no neighbours.

The driver's duties, in order:

1. Feed `NeighborUp` and `NeighborDown` as `neighbours()` of the overlay changes.
2. Carry out the effects in their order. `PlumtreeSend` never waits and may fail.
3. Call `handle(Tick(), now)` when `next_deadline()` has come; query the deadline again after every input.
"""

import math
from typing import TYPE_CHECKING, assert_never

from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.broadcast_cache import BroadcastCache, CachedBroadcast
from fdn.topologies.plumtree.interface import (
    Broadcast,
    Delivered,
    Learned,
    Missed,
    NeighborDown,
    NeighborUp,
    PlumtreeEffect,
    PlumtreeInput,
    PlumtreeReceived,
    PlumtreeSend,
)
from fdn.topologies.plumtree.messages import (
    ID_MAX,
    ROUND_MAX,
    SHARED,
    BroadcastId,
    Gossip,
    Graft,
    HeldBroadcast,
    IHave,
    Message,
    Prune,
    is_valid_broadcast,
)
from fdn.topologies.plumtree.missing_broadcasts import MissingBroadcasts
from fdn.topologies.plumtree.received_ids import ReceivedIds
from fdn.topologies.plumtree.settings import PlumtreeSettings
from fdn.topologies.plumtree.trees import BroadcastTrees
from fdn.topologies.swim.interface import Tick

if TYPE_CHECKING:
    from fdn.topologies.stats import PlumtreeStats

__all__ = ("Plumtree",)


class Plumtree:
    """One node's broadcast core.

    Args:
        me: Our node id, the root of our broadcasts.
        generation: This node's boot generation. It must rise with each restart.
    """

    __slots__ = (
        "_announced_count",
        "_delivered_count",
        "_duplicate_count",
        "_flush_at",
        "_generation",
        "_graft_count",
        "_ignored_count",
        "_me",
        "_missed_count",
        "_missing",
        "_now",
        "_number",
        "_optimisation_count",
        "_out",
        "_prune_count",
        "_received",
        "_settings",
        "_store",
        "_streak",
        "_streak_ends_at",
        "_to_announce",
        "_trees",
    )

    def __init__(self, me: NodeId, generation: int, settings: PlumtreeSettings) -> None:
        self._me = me
        self._generation = generation
        self._settings = settings
        self._number = 0  # sequence number of this node's last broadcast
        self._streak = 0  # own broadcasts since the last gap longer than `own_tree_idle_s`
        self._streak_ends_at = -math.inf
        self._trees = BroadcastTrees(settings.trees_max, settings.own_tree_idle_s)
        self._received = ReceivedIds(settings.received_window, settings.roots_max)
        self._store = BroadcastCache(settings.store_max, settings.store_bytes_max)
        self._missing = MissingBroadcasts(settings.missing_max)
        # by lazy neighbour: the announcements that leave at `_flush_at`
        self._to_announce: dict[NodeId, list[HeldBroadcast]] = {}
        self._flush_at = math.inf
        self._now = -math.inf
        self._out: list[PlumtreeEffect] = []
        self._announced_count = self._delivered_count = self._duplicate_count = self._graft_count = 0
        self._ignored_count = self._missed_count = self._optimisation_count = self._prune_count = 0

    def handle(self, input: PlumtreeInput, now: float) -> list[PlumtreeEffect]:
        """Process one input, and return the effects.

        Raises:
            ValueError: A payload to broadcast is too large.
        """
        self._now = now
        match input:
            case PlumtreeReceived(sender, message):
                self._on_message(sender, message)
            case Broadcast(payload):
                self._on_broadcast(payload)
            case NeighborUp(peer):
                self._trees.add(peer)
            case NeighborDown(peer):
                self._trees.remove(peer)
                self._missing.forget(peer)
                self._to_announce.pop(peer, None)
            case Learned(id):
                self._missing.arrived(id)
                self._received.add(id)
            case Tick():
                self._on_tick()
            case _:
                assert_never(input)
        if self._flush_at <= now:
            self._flush()
        out, self._out = self._out, []
        return out

    def next_deadline(self) -> float | None:
        due = min(self._flush_at, self._missing.next_deadline())
        return None if due == math.inf else due

    def eager_push_peers(self, root: NodeId = SHARED) -> list[NodeId]:
        """Return the neighbours that get full messages, on a root's tree or on the shared tree."""
        return self._trees.eager_push_peers(root)

    def lazy_push_peers(self, root: NodeId = SHARED) -> list[NodeId]:
        """Return the neighbours that get only announcements."""
        return self._trees.lazy_push_peers(root)

    def stats(self) -> "PlumtreeStats":
        from fdn.topologies.stats import PlumtreeStats

        return PlumtreeStats(
            neighbours=self._trees.neighbor_count,
            eager_push_peers=len(self._trees.eager_push_peers(SHARED)),
            trees=self._trees.root_count,
            missing=len(self._missing),
            stored=len(self._store),
            delivered=self._delivered_count,
            duplicates=self._duplicate_count,
            announced=self._announced_count,
            grafts=self._graft_count,
            prunes=self._prune_count,
            optimisations=self._optimisation_count,
            missed=self._missed_count,
            ignored=self._ignored_count,
        )

    # -- inputs

    def _on_broadcast(self, payload: bytes) -> None:
        if len(payload) > self._settings.payload_bytes_max:
            raise ValueError(
                f"a payload of {len(payload)} bytes exceeds payload_bytes_max={self._settings.payload_bytes_max}; "
                "broadcast a reference instead"
            )
        self._number += 1
        id = BroadcastId(self._me, self._generation, self._number)
        self._streak = self._streak + 1 if self._now <= self._streak_ends_at else 1
        self._streak_ends_at = self._now + self._settings.own_tree_idle_s
        is_frequent = self._streak > self._settings.own_tree_after
        tree = self._me if is_frequent and self._trees.has_capacity(self._me, self._now) else SHARED
        self._received.add(id)
        # at the root, the round (the number of hops) is 0, and there is no parent
        self._accept(id, CachedBroadcast(payload, 0, None, tree))

    def _on_message(self, sender: NodeId, message: Message) -> None:
        match message:
            case Gossip():
                self._on_gossip(sender, message)
            case IHave(announcements):
                for announcement in announcements[: self._settings.ihave_batch_max]:
                    self._on_announcement(sender, announcement)
            # a tree is named by its root's node id, or by `SHARED`
            case Graft(tree) | Prune(tree) if len(tree) > ID_MAX:
                self._ignored_count += 1
            case Graft(tree, id):
                self._trees.make_eager(tree, sender)
                stored = None if id is None else self._store.get(id)
                if id is not None and stored is not None:
                    self._push(sender, id, stored)
            case Prune(tree):
                self._trees.make_lazy(tree, sender)
            case _:
                assert_never(message)

    def _on_gossip(self, sender: NodeId, message: Gossip) -> None:
        id, round, tree = message.id, message.round, message.tree
        if not is_valid_broadcast(id, round, tree) or len(message.payload) > self._settings.payload_bytes_max:
            self._ignored_count += 1
            return
        # `add` records the id, and returns False if it was known
        if id.root == self._me or not self._received.add(id):
            self._duplicate_count += 1
            self._prune(tree, sender)
            return
        self._trees.make_eager(tree, sender)
        announcements = self._missing.arrived(id)
        stored = CachedBroadcast(message.payload, round, sender, tree)
        self._accept(id, stored)
        for peer, announcement in announcements.items():
            self._optimise(peer, announcement, stored)

    def _on_announcement(self, sender: NodeId, announcement: HeldBroadcast) -> None:
        id = announcement.id
        if not is_valid_broadcast(id, announcement.round, announcement.tree):
            self._ignored_count += 1
        elif id in self._received:
            stored = self._store.get(id)
            if stored is not None:
                self._optimise(sender, announcement, stored)
        # `announced` records the announcer for a later graft, and returns False if it does not take the announcement
        elif id.root != self._me and not self._missing.announced(
            sender, announcement, self._now + self._settings.graft_timeout_s
        ):
            self._ignored_count += 1

    def _on_tick(self) -> None:
        while True:
            # a missing message that has no announcer left to ask
            gone = self._missing.pop_exhausted(self._now)
            if gone is not None:
                self._missed_count += 1
                self._out.append(Missed(*gone))
                continue
            graft = self._missing.next_graft(self._now, self._settings.graft_retry_s)
            if graft is None:
                return
            id, peer, announcement = graft
            self._graft(announcement.tree, peer, id)

    # -- actions

    def _accept(self, id: BroadcastId, stored: CachedBroadcast) -> None:
        """Deliver a new message, and forward it (EagerPush, LazyPush)."""
        self._delivered_count += 1
        self._store.put(id, stored)
        self._trees.use(stored.tree, self._now)
        self._out.append(Delivered(id, stored.payload, stored.round))
        for peer in self._trees.eager_push_peers(stored.tree):
            if peer != stored.parent:
                self._push(peer, id, stored)
        announcement = HeldBroadcast(id, min(stored.round + 1, ROUND_MAX), stored.tree)
        for peer in self._trees.lazy_push_peers(stored.tree):
            self._announce(peer, announcement)

    def _push(self, peer: NodeId, id: BroadcastId, stored: CachedBroadcast) -> None:
        self._send(peer, Gossip(id, min(stored.round + 1, ROUND_MAX), stored.payload, stored.tree))

    def _announce(self, peer: NodeId, announcement: HeldBroadcast) -> None:
        self._announced_count += 1
        waiting = self._to_announce.setdefault(peer, [])
        waiting.append(announcement)
        if len(waiting) >= self._settings.ihave_batch_max:
            del self._to_announce[peer]
            self._send(peer, IHave(tuple(waiting)))
        elif self._flush_at == math.inf:
            self._flush_at = self._now + self._settings.ihave_interval_s

    def _flush(self) -> None:
        self._flush_at = math.inf
        for peer, announcements in self._to_announce.items():
            self._send(peer, IHave(tuple(announcements)))
        self._to_announce.clear()

    def _optimise(self, peer: NodeId, announcement: HeldBroadcast, stored: CachedBroadcast) -> None:
        """Replace the parent with an announcer whose path from the root is sufficiently shorter (section 3.8)."""
        settings, tree = self._settings, stored.tree
        threshold = settings.shared_threshold if tree == SHARED else settings.threshold
        parent = stored.parent
        if (
            parent is None
            or peer == parent
            or stored.round - announcement.round < threshold
            or peer not in self._trees
            or not self._trees.is_eager(tree, parent)
        ):
            return
        self._optimisation_count += 1
        # without an id, the graft only makes the link eager, and requests no message
        self._graft(tree, peer, None)
        self._prune(tree, parent)
        stored.parent, stored.round = peer, announcement.round

    def _graft(self, tree: NodeId, peer: NodeId, id: BroadcastId | None) -> None:
        self._graft_count += 1
        self._trees.make_eager(tree, peer)
        self._send(peer, Graft(tree, id))

    def _prune(self, tree: NodeId, peer: NodeId) -> None:
        self._prune_count += 1
        self._trees.make_lazy(tree, peer)
        self._send(peer, Prune(tree))

    def _send(self, peer: NodeId, message: Message) -> None:
        self._out.append(PlumtreeSend(peer, message))
