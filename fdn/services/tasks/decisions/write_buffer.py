"""A write buffer over a partition's table, so that one write commits the changes of many requests. Pure.

Reads see the buffered changes. Ordinary rows use `get`, `put` and `scan`. Index rows have no value, and use `mark` and
`positions`: an *index* is a key prefix, and a *position* is the remainder of a key. The two kinds are buffered
separately, so do not mix both sets of methods on one key.
"""

import bisect
import collections
import itertools
from collections.abc import Iterable
from typing import Protocol

from fdn.services.partitions.tenant import scan_in_pages

__all__ = ("PendingRows", "ReadableRows")


class ReadableRows(Protocol):
    """The reading half of a partition's table."""

    def get(self, key: str) -> bytes | None: ...

    def scan(self, start: str, end: str, limit: int, *, reverse: bool = False) -> list[tuple[str, bytes]]: ...


class PendingRows:
    """A table, overlaid with the changes that have not been written yet.

    Attributes:
        size: The bytes put since the last `take`.
    """

    def __init__(self, table: ReadableRows) -> None:
        self._table = table
        self._changes: dict[str, bytes | None] = {}
        self._sorted: list[str] = []  # the keys of `_changes` in sorted order, as of the last scan
        # By index and key: True for an added key, and False for a key that is deleted from the table.
        self._marks = collections.defaultdict[str, dict[str, bool]](dict)
        self.size = 0

    def get(self, key: str) -> bytes | None:
        """Return a row's value, or None."""
        return self._changes[key] if key in self._changes else self._table.get(key)

    def put(self, key: str, value: bytes | None) -> None:
        """Set a row. None deletes it."""
        self._changes[key] = value
        self.size += len(key) + len(value or b"")

    def scan(self, start: str, end: str, limit: int) -> list[str]:
        """Return the first keys of rows from `start` up to `end`."""
        ordered = self._sorted
        # A dict keeps insertion order, so its last keys are those added since the previous scan.
        for key in itertools.islice(reversed(self._changes), len(self._changes) - len(ordered)):
            bisect.insort(ordered, key)
        keys = ordered[bisect.bisect_left(ordered, start) : bisect.bisect_left(ordered, end)]
        changed = {key: self._changes[key] is not None for key in keys}
        return _merged(changed, scan_in_pages(self._table.scan, start, end, limit + len(changed)), limit, False)

    def mark(self, index: str, position: str, is_set: bool) -> None:
        """Add an absent position to an index, or remove a present one.

        An addition and a removal of one position before `take` cancel out, and write nothing.
        """
        marks = self._marks[index]
        key = index + position
        if marks.pop(key, None) is None:
            marks[key] = is_set
            self.size += len(key)

    def positions(self, index: str, limit: int, start: str = "", end: str = "~", *, reverse: bool = False) -> list[str]:
        """Return the first positions of an index from `start` up to `end`. A position begins with a hex digit."""
        start, end = index + start, index + end
        changed = {key: is_set for key, is_set in self._marks.get(index, {}).items() if start <= key < end}
        stored = self._table.scan(start, end, limit + len(changed), reverse=reverse) if start < end else ()
        return [key[len(index) :] for key in _merged(changed, stored, limit, reverse)]

    def take(self) -> dict[str, bytes | None]:
        """Return the changes, and forget them. The caller writes them to the table at once."""
        changes = self._changes
        for marks in self._marks.values():
            for key, is_set in marks.items():
                changes[key] = b"" if is_set else None
        self._changes, self.size = {}, 0
        self._sorted.clear()
        self._marks.clear()
        return changes


def _merged(changed: dict[str, bool], stored: Iterable[tuple[str, bytes]], limit: int, reverse: bool) -> list[str]:
    added = [key for key, is_set in changed.items() if is_set]
    return sorted([key for key, _ in stored if key not in changed] + added, reverse=reverse)[:limit]
