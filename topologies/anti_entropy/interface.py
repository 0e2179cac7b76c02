"""The inputs and effects of the anti-entropy core."""

import msgspec

from fdn.topologies.anti_entropy.messages import Message, VersionedEntry
from fdn.topologies.identity import NodeId
from fdn.topologies.swim.interface import Tick

__all__ = (
    "AntiEntropyEffect",
    "AntiEntropyInput",
    "AntiEntropyReceived",
    "AntiEntropySend",
    "DropEntry",
    "EntryChanged",
    "LearnEntry",
    "SetSyncPeers",
    "StartSync",
)

# -- inputs


class LearnEntry(msgspec.Struct, frozen=True):
    """Store an entry that was written locally or arrived by broadcast.

    An older version than the stored one is ignored.
    """

    entry: VersionedEntry


class DropEntry(msgspec.Struct, frozen=True):
    """Remove a key locally. Any replica that still holds it restores it, so a deletion needs a tombstone entry."""

    key: bytes


class SetSyncPeers(msgspec.Struct, frozen=True):
    """Replace the set of peers from which the periodic rounds choose."""

    peers: frozenset[NodeId]


class StartSync(msgspec.Struct, frozen=True):
    """Start a round with this peer now: at first contact, or when it has an entry that this replica missed."""

    peer: NodeId


class AntiEntropyReceived(msgspec.Struct, frozen=True):
    """A message arrived. `sender` is the node id from the connection's handshake."""

    sender: NodeId
    message: Message


AntiEntropyInput = LearnEntry | DropEntry | SetSyncPeers | StartSync | AntiEntropyReceived | Tick

# -- effects


class AntiEntropySend(msgspec.Struct, frozen=True):
    """Send a message to `peer` as bulk traffic: it may wait behind all other messages, and may be lost."""

    peer: NodeId
    message: Message


class EntryChanged(msgspec.Struct, frozen=True):
    """A peer sent a new entry, or a newer version of a stored one."""

    entry: VersionedEntry
    sender: NodeId


AntiEntropyEffect = AntiEntropySend | EntryChanged
