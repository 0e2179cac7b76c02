"""The messages of relay routing. They are MessagePack arrays that begin with their tag; fields are only appended.

Wire format: `docs/spec/0002-members.md`, section 4.13.
"""

from typing import Annotated, Final

import msgspec

from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import NodeId

__all__ = ("RELAYS_MAX", "Echo", "PathReply", "PathRequest", "Probe", "RelayMessage", "decode", "encode")

RELAYS_MAX: Final = 5  # on one path; partisan's relay TTL
_RTT_US_MAX: Final = 3_600_000_000
_Seq = Annotated[int, msgspec.Meta(ge=0)]
_Node = Annotated[NodeId, msgspec.Meta(min_length=1, max_length=256)]
_Relays = Annotated[tuple[_Node, ...], msgspec.Meta(max_length=RELAYS_MAX)]


class Probe(msgspec.Struct, frozen=True, array_like=True, tag="Probe"):
    """A probe that measures the round trip."""

    seq: _Seq  # chosen by the sender, echoed


class Echo(msgspec.Struct, frozen=True, array_like=True, tag="Echo"):
    """The reply to a `Probe`."""

    seq: _Seq


class PathRequest(msgspec.Struct, frozen=True, array_like=True, tag="Ask"):
    """A request for a neighbour's path to `target`."""

    seq: _Seq
    target: _Node
    ttl: Annotated[int, msgspec.Meta(ge=1, le=RELAYS_MAX)]  # most relays on the path, including the receiver
    avoid: _Relays = ()  # earlier requesters in the chain, which must not be on the path


class PathReply(msgspec.Struct, frozen=True, array_like=True, tag="Path"):
    """The reply to `PathRequest`. `reached` is False if the sender has no usable path to `target`."""

    seq: _Seq
    target: _Node
    reached: bool
    relays: _Relays = ()  # between the sender and `target`, in order; empty for a direct link
    # measured round trip of the path; 0 if not measured yet
    rtt_us: Annotated[int, msgspec.Meta(ge=0, le=_RTT_US_MAX)] = 0


RelayMessage = Probe | Echo | PathRequest | PathReply

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[RelayMessage] = msgspec.msgpack.Decoder(RelayMessage)


def encode(message: RelayMessage) -> bytes:
    """Serialize a message."""
    return _encoder.encode(message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> RelayMessage:
    """Parse a message.

    Raises:
        RemoteProtocolError: The bytes are not a relay message.
    """
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"no relay message: {error}; expected Probe, Echo, Ask or Path") from error
