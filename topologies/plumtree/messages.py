"""The messages of Plumtree, and the limits that received messages must meet.

Messages are MessagePack arrays that begin with their tag, preceded by their version (`fdn.topologies.versioning`).
Fields are only ever appended, with defaults; fields that a later version appends are ignored. The *root* of a broadcast
is the node that started it. `tree` is the root of the tree that a message travels on, or `SHARED` for the tree that all
roots share.
"""

from typing import Final, NamedTuple

import msgspec

from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import NodeId
from fdn.topologies.versioning import pack, unpack

__all__ = (
    "ID_MAX",
    "ROUND_MAX",
    "SHARED",
    "VERSION",
    "BroadcastId",
    "Gossip",
    "Graft",
    "HeldBroadcast",
    "IHave",
    "Message",
    "Prune",
    "decode",
    "encode",
    "is_valid_broadcast",
)

VERSION: Final = 1
SHARED: Final = NodeId("")
ROUND_MAX: Final = 65535
ID_MAX: Final = 256
_NUMBER_MAX: Final = 2**53


class BroadcastId(NamedTuple):
    """Identifies a broadcast. Each root numbers its broadcasts from 1 in each boot generation."""

    root: NodeId
    generation: int  # the root's boot generation
    number: int


class HeldBroadcast(NamedTuple):
    """One announcement in an `IHave`: a broadcast that the sender holds."""

    id: BroadcastId
    round: int  # hops from the root if the sender were to push it, as in `Gossip`
    tree: NodeId


class Gossip(msgspec.Struct, frozen=True, array_like=True, tag="Gossip"):
    """Eager push: a broadcast with its payload. Plumtree section 3.3."""

    id: BroadcastId
    round: int  # hops from the root to the receiver
    payload: bytes
    tree: NodeId = SHARED


class IHave(msgspec.Struct, frozen=True, array_like=True, tag="IHave"):
    """Lazy push: announces messages, which the receiver requests if it lacks them. Section 3.3."""

    announcements: tuple[HeldBroadcast, ...]


class Graft(msgspec.Struct, frozen=True, array_like=True, tag="Graft"):
    """Requests eager push on `tree` from now on, and the broadcast `id` if one is given. Section 3.5."""

    tree: NodeId
    id: BroadcastId | None = None


class Prune(msgspec.Struct, frozen=True, array_like=True, tag="Prune"):
    """Requests lazy push on `tree` from now on, because the sender gets its broadcasts from another peer.

    Section 3.4.
    """

    tree: NodeId


Message = Gossip | IHave | Graft | Prune

_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Serialize a message."""
    return pack(VERSION, message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> Message:
    """Parse a message.

    Raises:
        RemoteProtocolError: The bytes are not a Plumtree message.
    """
    try:
        return _decoder.decode(unpack(data, VERSION))
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"no Plumtree message: {error}; expected Gossip, IHave, Graft or Prune") from error


def is_valid_broadcast(id: BroadcastId, round: int, tree: NodeId) -> bool:
    """Return whether the id, round and tree of a received broadcast or announcement are valid."""
    root, generation, number = id
    return (
        0 < len(root) <= ID_MAX
        and 0 <= generation <= _NUMBER_MAX
        and 0 < number <= _NUMBER_MAX
        and 0 <= round <= ROUND_MAX
        and tree in (SHARED, root)
    )
