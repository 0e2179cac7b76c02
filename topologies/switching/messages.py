"""The messages that switch overlays, and the envelope for each overlay's own messages.

Messages are MessagePack arrays that begin with their tag, preceded by their version (`fdn.topologies.versioning`).
Fields are only ever appended, with defaults. The field `lead` is the leader of the switch.
"""

from typing import Final

import msgspec

from fdn.topologies import client_server, hyparview
from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import OverlayMessage
from fdn.topologies.versioning import pack, unpack

__all__ = (
    "NEIGHBOURS_MAX",
    "VERSION",
    "AnnounceDecision",
    "DecisionAck",
    "Layer",
    "LayerEnvelope",
    "Message",
    "PrepareSwitch",
    "SwitchReady",
    "TopologyDecision",
    "decode",
    "encode",
)

VERSION: Final = 1
NEIGHBOURS_MAX: Final = 32  # most neighbours listed in `SwitchReady`: enough to check that the overlay is connected


class Layer(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The cluster-wide identity of one instance of an overlay.

    Attributes:
        epoch: The epoch of the switch that introduced the overlay; 0 for the overlay that the nodes started with.
        by: The node that planned that switch.
        shape: A value of `Shape`. It is a string because a later version may know other shapes.
    """

    epoch: int
    by: NodeId
    shape: str


class TopologyDecision(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The outcome of a switch. Of two decisions, the greater one wins on every node.

    Attributes:
        epoch: Orders the decisions. A node starts with 1 if it bootstraps the cluster, and with 0 if it joins one.
        lead: The leader that decided.
        layer: The overlay to use from now on: the new one, or the old one if the switch failed.
    """

    epoch: int
    lead: NodeId
    layer: Layer


class LayerEnvelope(OverlayMessage, frozen=True, tag="Said"):
    """The envelope of a message from one overlay to the same overlay at the receiver."""

    layer: Layer
    message: OverlayMessage


class PrepareSwitch(OverlayMessage, frozen=True, tag="Prepare"):
    """The leader's request to build an overlay beside the current one, and to send `SwitchReady`. It is flooded."""

    layer: Layer
    lead: NodeId
    round: int  # the leader's retransmission count; a node forwards and replies once per round
    passes_on: bool  # whether to forward it, because the leader's neighbours may not be all members


class SwitchReady(OverlayMessage, frozen=True, tag="Ready"):
    """Reports to the leader that the new overlay is ready, with the sender's neighbours; or why it cannot be built."""

    layer: Layer
    neighbours: tuple[NodeId, ...] = ()
    why_not: str = ""


class AnnounceDecision(OverlayMessage, frozen=True, tag="Settle"):
    """Announces a decision, and is flooded. In round 0 it only states the sender's latest decision, for comparison."""

    settled: TopologyDecision
    round: int = 0
    passes_on: bool = False


class DecisionAck(OverlayMessage, frozen=True, tag="Agreed"):
    """Confirms to the leader that the sender has applied a decision."""

    settled: TopologyDecision


Message = LayerEnvelope | PrepareSwitch | SwitchReady | AnnounceDecision | DecisionAck


class _DecodedEnvelope(msgspec.Struct, frozen=True, array_like=True, tag="Said"):
    """`LayerEnvelope` for decoding, with the concrete union of all overlays' messages."""

    layer: Layer
    message: hyparview.Message | client_server.Message


_decoder: msgspec.msgpack.Decoder[_DecodedEnvelope | PrepareSwitch | SwitchReady | AnnounceDecision | DecisionAck] = (
    msgspec.msgpack.Decoder(_DecodedEnvelope | PrepareSwitch | SwitchReady | AnnounceDecision | DecisionAck)
)


def encode(message: OverlayMessage) -> bytes:
    """Serialize a message, with the version."""
    return pack(VERSION, message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> Message:
    """Parse a message.

    Raises:
        RemoteProtocolError: The bytes are not an overlay message, or have another version.
    """
    try:
        message = _decoder.decode(unpack(data, VERSION))
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"no overlay message: {error}") from error
    return LayerEnvelope(message.layer, message.message) if isinstance(message, _DecodedEnvelope) else message
