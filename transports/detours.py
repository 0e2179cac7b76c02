"""Detours: a large message may bypass its connection, which then carries a small frame in its place.

Staging (`shm/staging.py`) goes through shared memory, and stripes (`stripes.py`) are further TCP connections. Both keep
the order of messages, so no layer above the transport sees them.
"""

from collections.abc import Sequence
from typing import Final

from fdn.transports.parcel import Buffer

__all__ = (
    "DETOUR_BYTES_MIN",
    "DETOUR_MARKS",
    "STAGED",
    "STAGED_BATCH_BYTES_MAX",
    "STAGING_OFFER",
    "STRIPED",
    "STRIPE_JOIN",
    "STRIPE_OFFER",
    "WIDE",
    "StagingBudget",
    "group_credit",
    "is_large",
)

# The first byte of such a frame, where a batch has the wire version.
DETOUR_MARKS: Final = frozenset(range(0x50, 0x55))
STAGING_OFFER, STAGED, STRIPE_OFFER, STRIPE_JOIN, STRIPED = sorted(DETOUR_MARKS)
WIDE: Final = b"\x01"  # ends a stripe offer after which every piece of a transfer costs `group_credit`
DETOUR_BYTES_MIN: Final = 96 * 1024  # above a full batch of small messages
STAGED_BATCH_BYTES_MAX: Final = 4 * 2**20  # a receiver with a lower frame limit declines staging


def is_large(frame: bytes, attachments: Sequence[Buffer]) -> bool:
    """Whether a message is worth a detour."""
    return len(frame) + sum(map(len, attachments)) >= DETOUR_BYTES_MIN


def group_credit(size: int) -> int:
    """Return the bytes of credit that a staged group of transfers costs, or a piece on wide stripes.

    The bulk window bounds their memory. At their full size, too few would be in flight, and the sender would idle.
    """
    return size // 2


class StagingBudget:
    """The limit and the counters that all staging areas of one node share."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = self.staged = self.unstaged = 0
