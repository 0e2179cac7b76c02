"""Snapshots of the counters of listeners, of incoming large messages, and of the pool of shared memory.

The module loads at the first snapshot, because each dataclass would slow a node's start.
"""

from dataclasses import dataclass

__all__ = ("AssemblyStats", "ListenerStats", "PoolStats")


@dataclass(frozen=True, slots=True)
class ListenerStats:
    """Counters of one listener since it was bound."""

    batches_received: int = 0
    messages_received: int = 0
    bytes_received: int = 0
    malformed: int = 0  # frames or envelopes that violate the wire specification
    oversized: int = 0  # received frames above `frame_bytes_max`
    refused_sends: int = 0  # sends to a peer that was gone, or whose queue was full
    turned_away: int = 0  # connections closed by admission control, or for too much unread data


@dataclass(frozen=True, slots=True)
class PoolStats:
    """Current use of shared memory, and counters since the start."""

    own: int  # segments that this node created and still references
    own_bytes: int
    mapped: int  # segments of other processes
    mapped_bytes: int
    spare_bytes: int  # bytes kept for reuse
    in_flight: int  # handles sent, and not known to have arrived
    passed: int  # handles sent since the start
    received: int
    copied: int  # handles received whose content was copied, because too many are mapped
    refused: int  # failed allocations: /dev/shm is full, or a bound was reached
    lost: int  # handles received whose segment was not there
    swept: int  # files of killed processes that this node removed
    staging_bytes: int = 0  # shared memory that this node's connections hold for large messages
    staged: int = 0  # large messages, batches or chunks sent through it
    unstaged: int = 0  # those sent to a node of this host as frames, because staging was full or not set up


@dataclass(frozen=True, slots=True)
class AssemblyStats:
    """Counters since the start."""

    open: int  # transfers in progress now
    held_bytes: int  # bytes announced by open transfers, or complete and unhandled
    whole: int  # messages that were reassembled
    refused: int  # transfers refused or evicted because of a limit
    given_up: int  # transfers that the sender abandoned
    lost: int  # transfers lost with their connection
    malformed: int  # chunks that violate the specification, or that belong to no transfer
