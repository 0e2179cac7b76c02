"""Counters, sets and maps that all replicas may change at once, and that end up equal: CRDTs.

Shapiro, Preguica, Baquero and Zawirski, "Conflict-free Replicated Data Types" (SSS 2011), sent as deltas: a change is
the few parts of an object that it touches (Almeida, Shoker and Baquero, 2018). A part has a version, and of two the
later one is kept, from any sender, however often and in whatever order: that alone is how replicas are merged, and so
merging is commutative, associative and idempotent for all of them.

- A counter has a part for each node, which only that node changes: the sum of what it has added. Its version takes the
  place of the two halves of a PN-counter.
- A set has a part for each element and each node that has added it. To discard an element is to mark those of its parts
  that were seen: a concurrent add makes a later one, and wins (the OR-set).
- A map has a part for each key: the last writer wins, by hybrid clocks.
"""

import enum
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from fdn.runtime.clocks.hybrid_clock import wall_ms_of

__all__ = ("THERE", "CrdtKind", "ObjectUpdate", "Parts", "StoredPart", "changed", "gone_since_ms", "shown")

THERE: Final = 0  # the second half of a version; whatever is gone has a 1, and so supersedes what it was
_GONE: Final = 1


class CrdtKind(enum.StrEnum):
    """What an object is."""

    COUNTER = "counter"
    SET = "set"
    MAP = "map"


class ObjectUpdate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One requested change of a counter, set or map.

    Attributes:
        kind: Of what.
        name: Of which.
        key: Of a map the key, of a set the element.
        value: Of a map.
        amount: To be added to a counter.
        gone: Remove the key or the element.
    """

    kind: CrdtKind
    name: str
    key: str = ""
    value: bytes = b""
    amount: int = 0
    gone: bool = False


class StoredPart(msgspec.Struct, frozen=True, array_like=True):
    """A part as it is: a time, and whether it is gone; and its value, of one that is gone since when."""

    version: tuple[int, int]
    value: bytes


Parts = Mapping[str, Mapping[str, StoredPart]]  # of one object: by key, and by the node whose part it is


def changed(change: ObjectUpdate, parts: Parts, me: str, time: int) -> Iterator[tuple[str, str, StoredPart]]:
    """The parts that a change touches, as they are to be: key, writer, and the part."""
    present = parts.get(change.key, {})
    if change.kind is CrdtKind.COUNTER:
        mine = present.get(me)
        total = (0 if mine is None else int(mine.value)) + change.amount
        yield change.key, me, StoredPart((time, THERE), b"%d" % total)
    elif change.gone:
        since = b"%d" % wall_ms_of(time)
        for writer, held in present.items():
            if held.version[1] == THERE:
                # In a set this part is marked, and no later one; in a map the last writer wins.
                when = held.version[0] if change.kind is CrdtKind.SET else time
                yield change.key, writer, StoredPart((when, _GONE), since)
    elif change.kind is CrdtKind.SET:
        yield change.key, me, StoredPart((time, THERE), b"")
    else:
        yield change.key, "", StoredPart((time, THERE), change.value)


def shown(kind: CrdtKind, parts: Parts) -> int | list[str] | dict[str, bytes]:
    """Return an object's value for a reader: a number, the elements in order, or a map."""
    if kind is CrdtKind.COUNTER:
        return sum(int(held.value) for held in parts.get("", {}).values())
    there = {key: held.value for key, writers in parts.items() for held in writers.values() if held.version[1] == THERE}
    return sorted(there) if kind is CrdtKind.SET else there


def gone_since_ms(held: StoredPart) -> int | None:
    """When a part was removed, in milliseconds since 1970; None if it is there."""
    return None if held.version[1] == THERE else int(held.value)
