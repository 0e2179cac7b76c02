"""The peers to which a HyParView node holds links, and the state of each. `HyParView` decides when a state changes."""

import enum
import math
import random
from collections.abc import Mapping

import msgspec

from fdn.topologies.held_links import HeldLinks
from fdn.topologies.hyparview.distances import NeighborDistances
from fdn.topologies.hyparview.messages import (
    Disconnect,
    Drained,
    Peer,
)
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    OverlayEffect,
    OverlayMessage,
    OverlaySend,
)

__all__ = ("ActivePeer", "DrainingPeer", "NeighborRequest", "PeerRelations", "RequestReason")


class RequestReason(enum.Enum):
    """The reason for a neighbour request."""

    JOIN = enum.auto()  # this node has no or few neighbours, and joins through a contact
    FILL = enum.auto()  # this node has a free slot
    WALK = enum.auto()  # the peer is new, and its walk ended here
    TRADE = enum.auto()  # to mix the overlay
    NEARER = enum.auto()  # a trade, if the peer's link opens faster than a neighbour's did


class ActivePeer(msgspec.Struct):
    """An entry of the active view, with the link ids that this node (`mine`) and the peer (`theirs`) chose."""

    peer: Peer
    mine: int
    theirs: int


class NeighborRequest(msgspec.Struct):
    """A pending neighbour request. It is sent once the link is up; `is_high` marks high priority."""

    peer: Peer
    mine: int
    why: RequestReason
    give_up_at: float
    is_sent: bool = False
    is_high: bool = False


class DrainingPeer(msgspec.Struct):
    """A former neighbour whose link stays open until it has drained, or until `close_at`."""

    mine: int
    theirs: int
    close_at: float


class PeerRelations:
    """Keeps each link open for exactly as long as its peer has a state or a pin.

    A peer is in at most one of three states, each of which holds its link open:

    - Requested (`requests`). `Accept`, or the peer's own request, makes it a neighbour. `Reject`, a timeout or a lost
      link ends the request.
    - Neighbour (`active`). A demotion by either side makes it draining and passive. A lost link or a restart removes
      it at once.
    - Draining (`draining`). `Drained`, a timeout or a lost link ends the drain. A new request or relation takes the
      link over.

    A death that membership reports ends any of these states.

    Attributes:
        pinned: The endpoints of the driver's own choice of neighbours, outside the active view; None for a dead one.
        distances: The neighbours' distances, if the overlay optimises them.
        out: The effects of the present input, in order.
    """

    __slots__ = (
        "_last_link",
        "_me",
        "_neighbours",
        "_rng",
        "_settings",
        "active",
        "distances",
        "draining",
        "links",
        "out",
        "pinned",
        "requests",
    )

    def __init__(self, me: NodeId, settings: HyParViewSettings, rng: random.Random) -> None:
        self.active: dict[NodeId, ActivePeer] = {}
        self.requests: dict[NodeId, NeighborRequest] = {}
        self.draining: dict[NodeId, DrainingPeer] = {}
        self.pinned: dict[NodeId, Mapping[str, str] | None] = {}
        self.links = HeldLinks()
        optimises = settings.optimise_interval_s < math.inf
        self.distances = NeighborDistances(settings.unbiased_count) if optimises else None
        self.out: list[OverlayEffect | OverlaySend] = []
        self._me = me
        self._settings = settings
        self._rng = rng
        # Link ids must differ between restarts. Random ones suffice, because peers remember them only briefly.
        self._last_link = rng.getrandbits(52)
        # the cache of `neighbours()`; set it to None whenever `active` or `pinned` changes
        self._neighbours: frozenset[NodeId] | None = None

    def neighbours(self) -> frozenset[NodeId]:
        """Return the active view and the live pinned peers. The same object is returned until the set changes."""
        if self._neighbours is None:
            pinned = [node for node, endpoints in self.pinned.items() if endpoints is not None]
            self._neighbours = frozenset(self.active).union(pinned)
        return self._neighbours

    def add(self, neighbor: ActivePeer) -> None:
        """Put a peer into the active view, which ends its drain, and hold its link."""
        node = neighbor.peer.node
        self.active[node] = neighbor
        self._neighbours = None
        self.draining.pop(node, None)
        self.hold(node, neighbor.peer.endpoints)

    def move_pin(self, node: NodeId, endpoints: Mapping[str, str] | None) -> None:
        """Set the endpoints of a pinned peer, or None if it is dead."""
        self.pinned[node] = endpoints
        self._neighbours = None

    def on_pinned(self, peers: Mapping[NodeId, Mapping[str, str] | None]) -> None:
        """Replace the pinned peers, and hold or release their links."""
        former, self.pinned = self.pinned, {node: it for node, it in peers.items() if node != self._me}
        self._neighbours = None
        for node, endpoints in self.pinned.items():
            if endpoints is not None:
                self.hold(node, endpoints)
        for node in former:
            self.release(node, "no longer pinned")

    def remove(self, node: NodeId) -> ActivePeer:
        """Take a neighbour out of the active view. The caller must drain or release its link."""
        self._neighbours = None
        return self.active.pop(node)

    def drain(self, peer: Peer, mine: int, theirs: int, now: float, last_message: Disconnect | Drained) -> None:
        """Send `last_message`, and keep the link open until it has drained."""
        if len(self.draining) >= self._settings.draining_max + 2 * self._settings.active_max:
            self.end_drain(next(iter(self.draining)), "too many are draining")
        self.draining[peer.node] = DrainingPeer(mine, theirs, now + self._settings.drain_timeout_s)
        self.send(peer, last_message)

    def end_drain(self, node: NodeId, why: str) -> None:
        """Stop draining a peer, and release its link."""
        del self.draining[node]
        self.release(node, why)

    def hold(self, node: NodeId, endpoints: Mapping[str, str]) -> None:
        """Open a link to a peer, or move it to new endpoints."""
        self.out += self.links.hold(node, endpoints)

    def release(self, node: NodeId, why: str) -> None:
        """Close a link that is no longer needed."""
        needed = node in self.active or node in self.requests or node in self.draining
        if not needed and self.pinned.get(node) is None:
            self.out += self.links.release(node, why)
            if self.distances is not None:
                self.distances.forget(node)

    def send(self, peer: Peer, message: OverlayMessage) -> None:
        """Queue a message as an effect."""
        self.out.append(OverlaySend(peer.node, message, peer.endpoints))

    def reply(self, node: NodeId, message: OverlayMessage) -> None:
        """Send to a peer that has just sent us a message, so that its endpoints are not needed."""
        self.out.append(OverlaySend(node, message, self.links.endpoints(node)))

    def next_link(self) -> int:
        """Return a new link id."""
        self._last_link += 1
        return self._last_link

    def shrink(self) -> None:
        """Free the unused capacity of the maps, which adds up when one simulator runs ten thousand nodes."""
        self.links.shrink()
        for empty in (self.requests, self.draining):
            if not empty:
                # an emptied dict keeps its table until it is cleared
                empty.clear()

    def any_neighbor(self, *but: NodeId) -> ActivePeer | None:
        """Return a random neighbour that is not in `but`, or None."""
        others = [neighbor for node, neighbor in self.active.items() if node not in but]
        return self._rng.choice(others) if others else None
