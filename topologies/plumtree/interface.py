"""The inputs and effects of the Plumtree core."""

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.messages import BroadcastId, Message
from fdn.topologies.swim.interface import Tick

__all__ = (
    "Broadcast",
    "Delivered",
    "Learned",
    "Missed",
    "NeighborDown",
    "NeighborUp",
    "PlumtreeEffect",
    "PlumtreeInput",
    "PlumtreeReceived",
    "PlumtreeSend",
)

# -- inputs


class Broadcast(msgspec.Struct, frozen=True):
    """Send this payload to every member."""

    payload: bytes


class PlumtreeReceived(msgspec.Struct, frozen=True):
    """A message arrived. `sender` is the node id from the connection's handshake."""

    sender: NodeId
    message: Message


class NeighborUp(msgspec.Struct, frozen=True):
    """The overlay has a new neighbour."""

    peer: NodeId


class NeighborDown(msgspec.Struct, frozen=True):
    """A peer has stopped being a neighbour."""

    peer: NodeId


class Learned(msgspec.Struct, frozen=True):
    """A broadcast's content arrived by another route (anti-entropy). Plumtree must neither request nor deliver it."""

    id: BroadcastId


PlumtreeInput = Broadcast | PlumtreeReceived | NeighborUp | NeighborDown | Learned | Tick

# -- effects


class PlumtreeSend(msgspec.Struct, frozen=True):
    """Send to `peer` over the link that the overlay holds; may be lost."""

    peer: NodeId
    message: Message


class Delivered(msgspec.Struct, frozen=True):
    """A broadcast is delivered, once; this node's own are included. Messages of one root may arrive out of order."""

    id: BroadcastId
    payload: bytes
    round: int  # hops that it took; 0 for our own


class Missed(msgspec.Struct, frozen=True):
    """A broadcast did not arrive by the tree, and none of its announcers sent it on request.

    Run anti-entropy with an announcer or any other peer. If the broadcast still arrives by the tree, it is `Delivered`.
    """

    id: BroadcastId
    announced_by: tuple[NodeId, ...]


PlumtreeEffect = PlumtreeSend | Delivered | Missed
