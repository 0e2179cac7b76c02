"""The messages of HyParView, and the limits that received messages must meet.

Messages are MessagePack arrays that begin with their tag, and travel inside `switching.messages.LayerEnvelope`. Fields
are only ever appended, with defaults; fields that a later version appends are ignored.

Each side chooses a link id for each neighbour relation. `link` is the sender's id, and `your_link` is the receiver's. A
message about an earlier relation thus cannot be mistaken for one about the current relation.
"""

import enum
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.topologies.identity import Incarnation, NodeId
from fdn.topologies.overlay import OverlayMessage

__all__ = (
    "PEERS_MAX",
    "Accept",
    "Disconnect",
    "Drained",
    "ForwardJoin",
    "Join",
    "Message",
    "Neighbor",
    "Peer",
    "Priority",
    "Reject",
    "Shuffle",
    "ShuffleReply",
    "is_valid_peer",
)

PEERS_MAX: Final = 64  # per message; a correct node sends no more, and the excess is not read
_ID_MAX: Final = 256
_ENDPOINTS_MAX: Final = 16
_ENDPOINT_CHARS_MAX: Final = 2048  # of all endpoints of one peer
_PART_MAX: Final = 2**53


class Peer(msgspec.Struct, frozen=True, array_like=True):
    """An entry of a view: a node's id, incarnation and endpoints."""

    node: NodeId
    incarnation: Incarnation = (0, 0)
    endpoints: Mapping[str, str] = {}  # channel name to endpoint

    @property
    def generation(self) -> int:
        """The boot generation, which rises at each restart of the peer."""
        return self.incarnation[0]


class Priority(enum.IntEnum):
    """The urgency of a `Neighbor` request."""

    LOW = 0  # accepted where there is a free slot
    HIGH = 1  # the sender is isolated, or nearly so: a full receiver demotes a neighbour (section 4.3)
    TRADE = 2  # not in the paper: accepted like HIGH, and each side gives up a neighbour


class Join(OverlayMessage, frozen=True, tag="Join"):
    """A new node's request to join, which the receiver announces to others. Section 4.2."""

    link: int
    peer: Peer  # the sender


class ForwardJoin(OverlayMessage, frozen=True, tag="ForwardJoin"):
    """Announces a new node along a random walk. Section 4.2."""

    link: int  # the link id of this hop's sender
    peer: Peer
    ttl: int


class Neighbor(OverlayMessage, frozen=True, tag="Neighbor"):
    """A request to become neighbours. Section 4.3."""

    link: int
    peer: Peer  # the sender
    priority: Priority


class Accept(OverlayMessage, frozen=True, tag="Accept"):
    """Confirms a neighbour relation, in reply to `Join` or `Neighbor`."""

    link: int
    your_link: int
    evicted: Peer | None = None  # the node demoted for the receiver, which has no replacement yet


class Reject(OverlayMessage, frozen=True, tag="Reject"):
    """Refuses a `Neighbor` because the active view is full. Also refuses a `Join` while too many links are draining."""

    your_link: int
    instead: Peer | None = None  # a peer to try instead


class Disconnect(OverlayMessage, frozen=True, tag="Disconnect"):
    """Ends a neighbour relation. It is the sender's last message as a neighbour. Section 4.2."""

    your_link: int
    instead: Peer | None = None  # a node with a free slot: it took the receiver's slot, or lost a neighbour too


class Drained(OverlayMessage, frozen=True, tag="Drained"):
    """The reply to `Disconnect`: it confirms that all earlier messages have arrived."""

    your_link: int


class Shuffle(OverlayMessage, frozen=True, tag="Shuffle"):
    """A request to exchange samples of the views. It travels on a random walk. Section 4.4."""

    link: int  # the link id of this hop's sender
    origin: Peer
    ttl: int
    number: int  # echoed in the reply
    peers: tuple[Peer, ...]


class ShuffleReply(OverlayMessage, frozen=True, tag="ShuffleReply"):
    """A sample of the sender's passive view, as large as the sample in the `Shuffle`."""

    number: int
    peers: tuple[Peer, ...]


Message = Join | ForwardJoin | Neighbor | Accept | Reject | Disconnect | Drained | Shuffle | ShuffleReply


def is_valid_peer(peer: Peer) -> bool:
    """Return whether a peer named in a message is valid and may enter a view."""
    generation, counter = peer.incarnation
    if not (0 < len(peer.node) <= _ID_MAX and 0 <= generation <= _PART_MAX and 0 <= counter <= _PART_MAX):
        return False
    chars = 0
    for channel, endpoint in peer.endpoints.items():
        chars += len(channel) + len(endpoint)
    return chars <= _ENDPOINT_CHARS_MAX and len(peer.endpoints) <= _ENDPOINTS_MAX
