"""Anti-entropy: two replicas find their differences, and exchange the newer entries.

Start with `fdn.topologies.anti_entropy.anti_entropy`.
"""

from fdn.topologies.anti_entropy.anti_entropy import AntiEntropy
from fdn.topologies.anti_entropy.interface import (
    AntiEntropyEffect,
    AntiEntropyInput,
    AntiEntropyReceived,
    AntiEntropySend,
    AntiEntropyStats,
    Drop,
    EntryChanged,
    LearnEntry,
    Peers,
    Sync,
)
from fdn.topologies.anti_entropy.messages import Entries, Message, VersionedEntry, decode, encode
from fdn.topologies.anti_entropy.settings import AntiEntropySettings
from fdn.topologies.anti_entropy.tree import MerkleTree

__all__ = (
    "AntiEntropy",
    "AntiEntropyEffect",
    "AntiEntropyInput",
    "AntiEntropyReceived",
    "AntiEntropySend",
    "AntiEntropySettings",
    "AntiEntropyStats",
    "Drop",
    "Entries",
    "EntryChanged",
    "LearnEntry",
    "MerkleTree",
    "Message",
    "Peers",
    "Sync",
    "VersionedEntry",
    "decode",
    "encode",
)
