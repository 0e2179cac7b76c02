"""The tables and files that may still be filling at the end of a long run, with their limits in that run.

List a table only if the product limits it. Whatever is not listed must not grow.
"""

from typing import Final, NamedTuple

__all__ = ("FILES", "TABLES", "TableLimit")

_KIB: Final = 1 << 10
_MIB: Final = 1 << 20


class TableLimit(NamedTuple):
    """The limits of each instance of a table. An object without a length has no entries."""

    entries_max: int
    bytes_max: int


TABLES: Final = {
    # consensus.log_entries is 250. The log overshoots while a snapshot is written, or cannot be written.
    "Log._entries": TableLimit(10_000, 112 * _MIB),
    "Log._cumulative_bytes": TableLimit(10_001, _MIB),
    "Machine.history": TableLimit(1, 25 * 2 * 210_000),
    "ClaimAges._marks": TableLimit(2048, 512 * _KIB),
    # Traces and metrics
    "SpanRing.entries": TableLimit(2048, 2 * _MIB),
    "RingSearch._blocks": TableLimit(2048 // 64, _MIB),
    "TracesPart._store": TableLimit(1, _MIB),
    "Samples.times": TableLimit(400, 4 * _KIB),
    "Samples.values": TableLimit(400, 4 * _KIB),
    "BlackBoxPart._boxes": TableLimit(32, 32 * 17 * _KIB),
    # Caches by subject
    "LogCatalog._by_subject": TableLimit(4096, _MIB),
    "LocalSubscriptions.by_subject": TableLimit(4096, 2 * _MIB),
    "LocalSubscriptions._by_matches": TableLimit(4096, 2 * _MIB),
    "Interests._shared_routes": TableLimit(4096, 4 * _MIB),
    "Interests.routes": TableLimit(4096, 4 * _MIB),
    "Interests.stored_routes": TableLimit(4096, 4 * _MIB),
    "PublishOperations._is_stored": TableLimit(1, 512 * _KIB),
    # Windows of time, whose content follows the rate and the leadership
    "Sequencer._ids": TableLimit(30_000, 8 * _MIB),
    "Sequencer._id_keys": TableLimit(30_000, 8 * _MIB),
    "Sequencer.state": TableLimit(35_000, 8 * _MIB),
    "_ReplyCache.replies": TableLimit(10_000, 4 * _MIB),
    "LogReplica._tail": TableLimit(64, _MIB),
    "PartitionLeader._rows": TableLimit(1, 16 * _MIB),
    # The virtual run's copy of each node's files
    "SimulatedDisk.synced": TableLimit(1000, 64 * _MIB),
}

# The bytes of all files that match a pattern
FILES: Final = {"consensus/*": 128 * _MIB, "*-wal": 32 * _MIB}
