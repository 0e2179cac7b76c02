"""Detours: a large message may bypass its connection, which then carries a small placeholder frame.

There are two kinds. *Staging* (`fdn.transports.shm.staging`) passes the message through shared memory. *Stripes*
(`fdn.transports.stripes`) are further TCP connections to the same listener. Both keep the order of messages, so no
layer above the transport sees them. This module holds the constants and the accounting that both ends share.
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
    "STRIPE_OFFER_END",
    "StagingBudget",
    "group_credit",
    "is_large",
)

# The first byte of a detour's frame. A batch has the wire version in that place.
DETOUR_MARKS: Final = frozenset(range(0x50, 0x55))
STAGING_OFFER, STAGED, STRIPE_OFFER, STRIPE_JOIN, STRIPED = sorted(DETOUR_MARKS)
STRIPE_OFFER_END: Final = b"\x01"  # follows the token
DETOUR_BYTES_MIN: Final = 96 * 1024  # above a full batch of small messages
STAGED_BATCH_BYTES_MAX: Final = 4 * 2**20  # a receiver with a lower frame limit declines staging


def is_large(frame: bytes, attachments: Sequence[Buffer]) -> bool:
    """Return whether a message is large enough for a detour."""
    return len(frame) + sum(map(len, attachments)) >= DETOUR_BYTES_MIN


def group_credit(size: int) -> int:
    """Return the bytes of credit that a staged group of transfers costs, or a chunk on stripes.

    The bulk window bounds their memory. At their full size, too few would be in flight, and the sender would idle.
    """
    return size // 2


class StagingBudget:
    """The limit and the counters that all staging areas of one node share."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = self.staged = self.unstaged = 0
