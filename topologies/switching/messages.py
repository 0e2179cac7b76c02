"""The messages that switch overlays, and the wrapper for each overlay's own messages.

Messages are MessagePack arrays that begin with their name, with their version before them (`fdn.topologies.versions`).
Fields are only ever appended, with defaults.
"""

from typing import Final

import msgspec

from fdn.topologies import client_server, hyparview
from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import OverlayMessage
from fdn.topologies.versions import pack, unpack

__all__ = (
    "NEIGHBOURS_MAX",
    "VERSION",
    "Agreed",
    "Layer",
    "Message",
    "Prepare",
    "Ready",
    "Said",
    "Settle",
    "TopologyDecision",
    "decode",
    "encode",
)

VERSION: Final = 1
NEIGHBOURS_MAX: Final = 32  # that a node tells of in `Ready`: enough to see whether all hang together


class Layer(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The cluster-wide identity of one instance of an overlay.

    Attributes:
        epoch: Which switch brought it; 0: it is the one that nodes started with.
        by: The node that planned that switch.
        shape: See `Shape`; a later version may know others.
    """

    epoch: int
    by: NodeId
    shape: str


class TopologyDecision(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The outcome of a switch. Of two decisions, the greater one wins on every node.

    Attributes:
        epoch: Of the switch that it ended; 1: the initial choice of a founding node, 0: of a node that joined.
        lead: The node that decided.
        layer: What runs from now on: the new one, or the old if the switch has failed.
    """

    epoch: int
    lead: NodeId
    layer: Layer


class Said(OverlayMessage, frozen=True):
    """A message of an overlay to the same overlay at the receiver."""

    layer: Layer
    message: OverlayMessage


class Prepare(OverlayMessage, frozen=True):
    """Build this overlay beside the one that runs, and tell `lead` when it stands. Passed on to all."""

    layer: Layer
    lead: NodeId
    round: int  # each is told of once
    passes_on: bool  # whether there may be members that have not got it from the same sender


class Ready(OverlayMessage, frozen=True):
    """Tells the leader that the new overlay is built, or why it cannot be."""

    layer: Layer
    neighbours: tuple[NodeId, ...] = ()
    why_not: str = ""


class Settle(OverlayMessage, frozen=True):
    """This was decided. Passed on to all; in round 0 it is only what the sender holds, for the receiver to compare."""

    settled: TopologyDecision
    round: int = 0
    passes_on: bool = False


class Agreed(OverlayMessage, frozen=True):
    """Confirms that the sender has followed a decision."""

    settled: TopologyDecision


Message = Said | Prepare | Ready | Settle | Agreed


class _Said(msgspec.Struct, frozen=True, array_like=True, tag="Said"):
    """`Said` as it is read: with the messages that there are."""

    layer: Layer
    message: hyparview.Message | client_server.Message


_decoder: msgspec.msgpack.Decoder[_Said | Prepare | Ready | Settle | Agreed] = msgspec.msgpack.Decoder(
    _Said | Prepare | Ready | Settle | Agreed
)


def encode(message: OverlayMessage) -> bytes:
    """The bytes of a message, with the version."""
    return pack(VERSION, message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> Message:
    """The message in these bytes.

    Raises:
        RemoteProtocolError: They hold none, or one of another version.
    """
    try:
        message = _decoder.decode(unpack(data, VERSION))
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"no overlay message: {error}") from error
    return Said(message.layer, message.message) if isinstance(message, _Said) else message
