"""Anti-entropy: two replicas find their differences, and exchange the newer entries.

Start with `fdn.topologies.anti_entropy.anti_entropy`.
"""

from fdn.topologies.anti_entropy.anti_entropy import AntiEntropy
from fdn.topologies.anti_entropy.interface import (
    AntiEntropyEffect,
    AntiEntropyInput,
    AntiEntropyReceived,
    AntiEntropySend,
    DropEntry,
    EntryChanged,
    LearnEntry,
    SetSyncPeers,
    StartSync,
)
from fdn.topologies.anti_entropy.messages import Entries, Message, VersionedEntry, decode, encode
from fdn.topologies.anti_entropy.settings import AntiEntropySettings

__all__ = (
    "AntiEntropy",
    "AntiEntropyEffect",
    "AntiEntropyInput",
    "AntiEntropyReceived",
    "AntiEntropySend",
    "AntiEntropySettings",
    "DropEntry",
    "Entries",
    "EntryChanged",
    "LearnEntry",
    "Message",
    "SetSyncPeers",
    "StartSync",
    "VersionedEntry",
    "decode",
    "encode",
)
