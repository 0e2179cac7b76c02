"""The inputs and effects of the anti-entropy core."""

from dataclasses import dataclass

import msgspec

from fdn.topologies.anti_entropy.messages import Message, VersionedEntry
from fdn.topologies.identity import NodeId
from fdn.topologies.swim.interface import Tick

__all__ = (
    "AntiEntropyEffect",
    "AntiEntropyInput",
    "AntiEntropyReceived",
    "AntiEntropySend",
    "AntiEntropyStats",
    "Drop",
    "EntryChanged",
    "LearnEntry",
    "Peers",
    "Sync",
)

# -- inputs


class LearnEntry(msgspec.Struct, frozen=True):
    """We know of this entry, by whatever way. An older version than the one held changes nothing."""

    entry: VersionedEntry


class Drop(msgspec.Struct, frozen=True):
    """Forget a key. A replica that still holds it brings it back, so a deletion stays an entry until all have it."""

    key: bytes


class Peers(msgspec.Struct, frozen=True):
    """With these replicas are compared from now on."""

    peers: frozenset[NodeId]


class Sync(msgspec.Struct, frozen=True):
    """Begin a round with this peer now: at first contact, or when it has something that did not reach us."""

    peer: NodeId


class AntiEntropyReceived(msgspec.Struct, frozen=True):
    """A message arrived. `sender` is the node id from the connection's handshake."""

    sender: NodeId
    message: Message


AntiEntropyInput = LearnEntry | Drop | Peers | Sync | AntiEntropyReceived | Tick

# -- effects


class AntiEntropySend(msgspec.Struct, frozen=True):
    """Send to `peer`, in bulk: it may wait behind everything else, and may be lost."""

    peer: NodeId
    message: Message


class EntryChanged(msgspec.Struct, frozen=True):
    """An entry that we did not have, or a later version of one, came from a peer."""

    entry: VersionedEntry
    sender: NodeId


AntiEntropyEffect = AntiEntropySend | EntryChanged


@dataclass(frozen=True, slots=True)
class AntiEntropyStats:
    """Sizes now, and counters since the start."""

    entries: int
    total_bytes: int  # bytes of all keys and values
    rounds: int  # rounds that this node started
    parts: int  # parts of the hash tree that differed
    taken: int  # entries accepted from peers
    given: int  # entries sent to peers
    deferred: int  # requests that exceeded the limit of one answer
    ignored: int  # inputs that were invalid, too large, or over the capacity
