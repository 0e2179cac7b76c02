"""The CRDTs: counters, sets and maps that all replicas may change concurrently, and that converge. Pure.

They follow Shapiro, Preguica, Baquero and Zawirski, "Conflict-free Replicated Data Types" (SSS 2011), and are sent as
deltas (Almeida, Shoker and Baquero, 2018). An object consists of versioned entries, and a delta is the few entries that
a change touches.

Replicas merge by one rule: of two versions of an entry, the later wins. The sender, the order and duplicates do not
matter. So merging is commutative, associative and idempotent for all three types.

- A counter has an entry for each node, which only that node changes: the sum of what it has added. The entry's version
  replaces the two halves of a PN-counter.
- A set has an entry for each element and each node that has added it. A discard turns the observed entries of the
  element into tombstones. A concurrent add creates a later version, and wins (the OR-set).
- A map has an entry for each key: the last writer wins, by hybrid logical clocks.
"""

import enum
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from fdn.runtime.clocks.hybrid_clock import wall_ms_of

__all__ = ("LIVE", "CrdtEntries", "CrdtEntry", "CrdtKind", "ObjectUpdate", "delta_of", "removed_at_ms", "value_of")

# The second half of a version: 0 for a live entry, and 1 for a tombstone, which so supersedes the same timestamp.
LIVE: Final = 0
_TOMBSTONE: Final = 1


class CrdtKind(enum.StrEnum):
    """The type of a CRDT."""

    COUNTER = "counter"
    SET = "set"
    MAP = "map"


class ObjectUpdate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One requested change of a counter, set or map.

    Attributes:
        kind: The type of the object.
        name: The name of the object.
        key: The key of a map, or the element of a set.
        value: The value for a map's key.
        amount: The amount to add to a counter.
        gone: Remove the key or the element.
    """

    kind: CrdtKind
    name: str
    key: str = ""
    value: bytes = b""
    amount: int = 0
    gone: bool = False


class CrdtEntry(msgspec.Struct, frozen=True, array_like=True):
    """One entry of a CRDT.

    Attributes:
        version: The hybrid clock's timestamp, and whether the entry is a tombstone.
        value: The value. A tombstone holds the time of its removal, in milliseconds since 1970.
    """

    version: tuple[int, int]
    value: bytes


CrdtEntries = Mapping[str, Mapping[str, CrdtEntry]]  # the entries of one object: by key, then by writer


def delta_of(change: ObjectUpdate, entries: CrdtEntries, me: str, time: int) -> Iterator[tuple[str, str, CrdtEntry]]:
    """Yield the delta of a change: the key, the writer and the new state of each entry that it touches."""
    present = entries.get(change.key, {})
    if change.kind is CrdtKind.COUNTER:
        mine = present.get(me)
        total = (0 if mine is None else int(mine.value)) + change.amount
        yield change.key, me, CrdtEntry((time, LIVE), b"%d" % total)
    elif change.gone:
        since = b"%d" % wall_ms_of(time)
        for writer, entry in present.items():
            if entry.version[1] == LIVE:
                # A set's tombstone covers only the observed version. In a map, the last writer wins.
                when = entry.version[0] if change.kind is CrdtKind.SET else time
                yield change.key, writer, CrdtEntry((when, _TOMBSTONE), since)
    elif change.kind is CrdtKind.SET:
        yield change.key, me, CrdtEntry((time, LIVE), b"")
    else:
        yield change.key, "", CrdtEntry((time, LIVE), change.value)


def value_of(kind: CrdtKind, entries: CrdtEntries) -> int | list[str] | dict[str, bytes]:
    """Return an object's value for a reader: a number, the elements in order, or a map."""
    if kind is CrdtKind.COUNTER:
        return sum(int(entry.value) for entry in entries.get("", {}).values())
    live = {
        key: entry.value for key, writers in entries.items() for entry in writers.values() if entry.version[1] == LIVE
    }
    return sorted(live) if kind is CrdtKind.SET else live


def removed_at_ms(entry: CrdtEntry) -> int | None:
    """Return when an entry was removed, in milliseconds since 1970; None if it is no tombstone."""
    return None if entry.version[1] == LIVE else int(entry.value)
