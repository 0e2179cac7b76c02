"""Detours: a large message may bypass its connection, which then carries a small frame in its place.

Staging (`shm/staging.py`) goes through shared memory, and stripes (`stripes.py`) are further TCP connections. Both keep
the order of messages and their credit, so no layer above the transport sees them.
"""

from collections.abc import Sequence
from typing import Final

from fdn.transports.parcel import Buffer

__all__ = (
    "DETOUR_BYTES_MIN",
    "DETOUR_MARKS",
    "STAGED",
    "STAGING_OFFER",
    "STRIPED",
    "STRIPE_JOIN",
    "STRIPE_OFFER",
    "StagingBudget",
    "is_large",
)

# The first byte of such a frame, where a batch has the wire version.
DETOUR_MARKS: Final = frozenset(range(0x50, 0x55))
STAGING_OFFER, STAGED, STRIPE_OFFER, STRIPE_JOIN, STRIPED = sorted(DETOUR_MARKS)
DETOUR_BYTES_MIN: Final = 96 * 1024  # above a full batch of small messages


def is_large(frame: bytes, attachments: Sequence[Buffer]) -> bool:
    """Whether a message is worth a detour."""
    return len(frame) + sum(map(len, attachments)) >= DETOUR_BYTES_MIN


class StagingBudget:
    """The limit and the counters that all staging areas of one node share."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = self.staged = self.unstaged = 0
