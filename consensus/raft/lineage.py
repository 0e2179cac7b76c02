"""The lineage of a Raft log: the sequence of leaderships (*tenures*) that wrote it, which identifies its history.

A term and an index identify an entry only while no disk loses writes. After a restore from disk snapshots, both repeat.
So a leader puts a *stamp*, a random nonce and the time, into its first entry. Every restart ends a leadership, so two
histories always differ in at least one tenure.

A snapshot carries the lineage of the entries that it replaces. If a stored snapshot lacks that field, the lineage
begins with an `UNKNOWN` tenure, which gives only the term at the snapshot's index.
"""

import struct
from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

__all__ = ("NONCE_BITS", "TENURES_MAX", "UNKNOWN", "Lineage", "Tenure", "identity_of", "make_stamp", "read_stamp")

TENURES_MAX: Final = 256  # in a snapshot or a message; the oldest are dropped
NONCE_BITS: Final = 52  # exact in every language's numbers
UNKNOWN: Final = -1
_STAMP: Final = struct.Struct(">qq")


class Tenure(msgspec.Struct, frozen=True, array_like=True):
    """One leadership in a log. It ends where the next one begins.

    Attributes:
        index: The index of its first entry, or of any of its entries if `nonce` is `UNKNOWN`.
        nonce: The leader's random number; 0 if the first entry has none.
        began_ms: Unix milliseconds on the leader's clock; 0 if unknown.
        is_alone: Whether the leader was the only voter at its election.
    """

    term: int
    index: int
    nonce: int = 0
    began_ms: int = 0
    is_alone: bool = False


Lineage = Annotated[tuple[Tenure, ...], msgspec.Meta(max_length=TENURES_MAX)]


def identity_of(tenures: Sequence[Tenure]) -> int:
    """Return a number above 0 that names the last tenure. A tenure without a nonce inherits the one before it."""
    nonce = next((it.nonce for it in reversed(tenures[-TENURES_MAX:]) if it.nonce > 0), 0)
    return 1 + (nonce + (tenures[-1].term if tenures else 0)) % (1 << NONCE_BITS)


def make_stamp(nonce: int, began_ms: int) -> bytes:
    """Return the data of a leader's first entry."""
    return _STAMP.pack(nonce, began_ms)


def read_stamp(data: bytes) -> tuple[int, int]:
    """Return the nonce and the time in a leader's first entry, or zeros. Later versions may append fields."""
    return _STAMP.unpack_from(data) if len(data) >= _STAMP.size else (0, 0)
