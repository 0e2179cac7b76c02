"""A leader's view of a partition's rows: recent changes in memory, over the rows on disk, like a memtable. Pure.

The store *folds* a change by applying it to the rows on disk, on another thread. Between two calls of `release`, only
keys in `_changes` can change on disk, and reads ignore the stored rows of those keys. The caches `_gaps` and
`_hidden_until` therefore stay valid until `release`, which clears them.

For example, the disk has the keys 1 to 100 of a queue, and 1 to 90 are deleted in memory. The first scan from 1 reads
past 90 shadowed rows, and notes in `_hidden_until` that the next one may begin at 91.
"""

import bisect
from collections.abc import Mapping
from typing import Final, Protocol

__all__ = ("RowOverlay", "StoredRows")

_HINTS_MAX: Final = 4096
_GAPS_MAX: Final = 6  # cached gaps between two calls of `release`; each costs a read, which is wasted on a random key
_LAST: Final = "\U0010ffff"
_INSERTS_MAX: Final = 64  # above this many new keys, one sort is faster than insertions
_READ_ROWS_MAX: Final = 4096


class StoredRows(Protocol):
    """The folded rows of one partition. `fdn.services.partitions.tenant.Table` describes the methods."""

    def get(self, key: str) -> bytes | None: ...
    def scan(self, start: str, end: str, limit: int, reverse: bool) -> list[tuple[str, bytes]]: ...


class RowOverlay:
    """Shadows each stored row that has a change in memory. The store may fold those changes in at any moment."""

    def __init__(self, stored: StoredRows) -> None:
        self._stored = stored
        self._changes: dict[str, tuple[int, bytes | None]] = {}  # the batch's index and the value, by key
        self._sorted: list[str] = []  # with `_unsorted`, the changed keys that have a value
        self._unsorted: set[str] = set()
        # A cache for scans: all stored rows from each key up to its value are shadowed. The head of a queue has many
        # such rows.
        self._hidden_until: dict[str, str] = {}
        # A negative cache: key ranges in which the store has no row, except for changed keys. Generated ids rise, so
        # one range serves all new tasks.
        self._gaps: list[tuple[str, str]] = []

    def apply(self, changes: Mapping[str, bytes | None], index: int) -> None:
        """Apply changes that belong to the batch `index`."""
        known, unsorted = self._changes, self._unsorted
        for key, value in changes.items():
            former = known.get(key)
            known[key] = index, value
            if former is None or former[1] is None:
                if value is not None:
                    unsorted.add(key)
            elif value is None:
                if key in unsorted:
                    unsorted.remove(key)
                else:
                    del self._sorted[bisect.bisect_left(self._sorted, key)]

    def release(self, index: int) -> None:
        """Forget the changes up to the batch `index`, which the store has folded in."""
        kept = self._changes = {key: change for key, change in self._changes.items() if change[0] > index}
        self._sorted = [key for key in self._sorted if key in kept]
        self._unsorted = {key for key in self._unsorted if key in kept}
        self._hidden_until.clear()
        self._gaps.clear()

    def get(self, key: str) -> bytes | None:
        """Return a row's value."""
        if (change := self._changes.get(key)) is not None:
            return change[1]
        for start, end in self._gaps:
            if start <= key < end:
                return None
        value = self._stored.get(key)
        if value is None and len(self._gaps) < _GAPS_MAX:
            following = self._stored.scan(key, _LAST, 1, False)
            self._gaps.append((key, following[0][0] if following else _LAST))
        return value

    def scan(self, start: str, end: str, limit: int, reverse: bool = False) -> list[tuple[str, bytes]]:
        """Return the first or the last `limit` rows with `start <= key < end`."""
        if limit <= 0:
            return []
        ordered = self._ordered()
        low, high = bisect.bisect_left(ordered, start), bisect.bisect_left(ordered, end)
        keys = ordered[max(low, high - limit) : high] if reverse else ordered[low : min(high, low + limit)]
        # The changed keys alone fill the limit, so no stored row beyond them can be in the result.
        if len(keys) == limit:
            start, end = (keys[0], end) if reverse else (start, keys[-1])
        rows = self._visible(start, end, limit, reverse)
        rows += [(key, value) for key in keys if (value := self._changes[key][1]) is not None]
        rows.sort(reverse=reverse)
        return rows[:limit]

    def _ordered(self) -> list[str]:
        if len(self._unsorted) > _INSERTS_MAX:
            self._sorted = sorted([*self._sorted, *self._unsorted])
        else:
            for key in self._unsorted:
                bisect.insort(self._sorted, key)
        self._unsorted.clear()
        return self._sorted

    def _visible(self, start: str, end: str, limit: int, reverse: bool) -> list[tuple[str, bytes]]:
        """Return at least the first `limit` stored rows of a range that have no change."""
        low, high, count = self._hidden_until.get(start, start), end, limit
        if low >= high:
            return []
        rows: list[tuple[str, bytes]] = []
        while len(rows) < limit:
            page = self._stored.scan(low, high, count, reverse)
            rows += [row for row in page if row[0] not in self._changes]
            if len(page) < count:
                break
            low, high = (low, page[-1][0]) if reverse else (page[-1][0] + "\0", high)
            count = min(2 * count, _READ_ROWS_MAX)
        if not (reverse and rows):
            if len(self._hidden_until) >= _HINTS_MAX:
                self._hidden_until.clear()
            self._hidden_until[start] = rows[0][0] if rows else end
        return rows
