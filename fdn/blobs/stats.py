"""Snapshots of the counters of blobs.

The module loads at the first snapshot, because each dataclass would slow a node's start.
"""

from dataclasses import dataclass

__all__ = ("BlobsStats", "FetchStats", "HoldingStats")


@dataclass(frozen=True, slots=True)
class HoldingStats:
    """Counters and current sizes of the blobs that this node holds."""

    held: int  # blobs held
    held_bytes: int  # bytes of all held blobs
    memory_bytes: int  # bytes of the blobs held in memory
    reads: int
    bytes_read: int


@dataclass(frozen=True, slots=True)
class FetchStats:
    """Counters since the start."""

    pieces: int  # valid chunks received
    bytes: int
    retried: int  # requests retried, at any holder
    corrupt: int  # replies that failed verification


@dataclass(frozen=True, slots=True)
class BlobsStats:
    """Blob counters since the start, and current sizes."""

    holdings: HoldingStats
    fetched: FetchStats
