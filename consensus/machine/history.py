"""The recent changes of keys, from which a watch can resume at a revision.

The history is local to this node, and is not part of the replicated state. Its length may differ between nodes, and it
restarts when a snapshot is loaded. A watcher that requests older changes gets `Compacted`, and must read everything
again.

The history has two limits. Past its count, it forgets the oldest revision. Past its bytes, it forgets only the values
of old changes, so only a watcher of those keys gets `Compacted`. The size of a change is that of the value it replaced,
because the store holds every other value anyway.
"""

import bisect
import collections
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from fdn.consensus.machine.commands import KeyValue, Subscriptable

__all__ = ("CLASS_BYTES_MAX", "Compacted", "History", "KeyChange")

CLASS_BYTES_MAX: Final = 40 << 20  # holds 10,000 values of the smallest size class
_CLASS_BOUNDS: Final = (4 << 10, 64 << 10)  # each size class has its own limit, so large values displace no small ones


class KeyChange(Subscriptable, frozen=True, array_like=True):
    """A change of one key, from `kv.watch`.

    Attributes:
        revision: The revision of the change. All changes of a transaction share it.
        now: The new row; None after a deletion.
        before: The previous row; None for a new key.
        key: The key.
    """

    revision: int
    key: str
    now: KeyValue | None
    before: KeyValue | None


class Compacted(Exception):
    """The requested changes are no longer in the history.

    Attributes:
        oldest: The first revision from which on all changes are known.
    """

    def __init__(self, requested: int, oldest: int) -> None:
        super().__init__(f"changes from revision {requested} on are not kept any more; from {oldest} on they are")
        self.oldest = oldest


class _KeptChange(msgspec.Struct, eq=False):
    """A change, and its link to the previous change of its key."""

    change: KeyChange
    earlier: "_KeptChange | None"
    replaced_bytes: int
    has_values: bool = True


class _SizeClass:
    """The changes whose replaced values have similar sizes, oldest first."""

    def __init__(self) -> None:
        self.changes: collections.deque[_KeptChange] = collections.deque()
        # The sum of `replaced_bytes` over `changes`.
        self.size = 0

    def pop(self) -> _KeptChange:
        oldest = self.changes.popleft()
        self.size -= oldest.replaced_bytes
        return oldest


class History:
    """The newest changes of one node. Both limits spare the newest revision, however large it is.

    Args:
        changes_max: The number of changes.
        start: The revision that the state has at the start.
        class_bytes_max: The bytes of replaced values in each of the three size classes.
    """

    def __init__(self, changes_max: int, start: int = 0, class_bytes_max: int = CLASS_BYTES_MAX) -> None:
        if changes_max <= 0:
            raise ValueError(f"changes_max={changes_max} keeps nothing; give a positive number")
        self._max = changes_max
        self._class_bytes_max = class_bytes_max
        self.reset(start)

    @property
    def oldest(self) -> int:
        """The first revision from which on all changed keys are known."""
        return self._oldest

    def add(self, changes: Sequence[KeyChange]) -> None:
        """Add the changes of one revision."""
        for change in changes:
            replaced_bytes = 0 if change.before is None else len(change.before.value)
            kept = self._latest[change.key] = _KeptChange(change, self._latest.get(change.key), replaced_bytes)
            self._changes.append(kept)
            size_class = self._class_of(kept)
            size_class.changes.append(kept)
            size_class.size += replaced_bytes
            while size_class.size > self._class_bytes_max and size_class.changes[0].change.revision < change.revision:
                _drop_values(size_class.pop())
        while len(self._changes) > self._max and self._changes[0].change.revision < self._changes[-1].change.revision:
            self._oldest = self._changes[0].change.revision + 1
            while self._changes[0].change.revision < self._oldest:
                self._forget(self._changes.popleft())

    def reset(self, revision: int) -> None:
        """Clear the history, because a snapshot at `revision` has replaced the state."""
        self._changes: collections.deque[_KeptChange] = collections.deque()
        # Each key's newest change, from which `earlier` links lead to its older ones.
        self._latest: dict[str, _KeptChange] = {}
        self._classes = [_SizeClass() for _ in range(len(_CLASS_BOUNDS) + 1)]
        self._oldest = revision + 1

    def since(self, revision: int, prefix: str = "", exact: bool = False) -> list[KeyChange]:
        """Return the changes from `revision` on, in order, of the keys that begin with `prefix`, or equal it.

        Raises:
            Compacted: Some of these changes, or their values, are gone.
        """
        return self.matching(revision, prefix.__eq__ if exact else lambda key: key.startswith(prefix))

    def matching(self, revision: int, wants: Callable[[str], bool]) -> list[KeyChange]:
        """Return the changes from `revision` on, in order, of the keys that `wants` accepts.

        Raises:
            Compacted: Some of these changes, or their values, are gone.
        """
        if revision < self._oldest:
            raise Compacted(revision, self._oldest)
        found = []
        for kept in reversed(self._changes):  # most readers are up to date
            change = kept.change
            if change.revision < revision:
                break
            if wants(change.key):
                if not kept.has_values:
                    raise Compacted(revision, change.revision + 1)
                found.append(change)
        found.reverse()
        return found

    def deletions(self) -> Iterator[tuple[str, int]]:
        """Yield each recently deleted key, with the revision of its last write."""
        for kept in self._changes:
            if kept.change.now is None and kept.change.before is not None:
                yield kept.change.key, kept.change.before.modified

    def _class_of(self, kept: _KeptChange) -> _SizeClass:
        return self._classes[bisect.bisect_left(_CLASS_BOUNDS, kept.replaced_bytes)]

    def _forget(self, kept: _KeptChange) -> None:
        size_class, key = self._class_of(kept), kept.change.key
        # The byte limit may have removed this change from its size class already.
        if size_class.changes and size_class.changes[0] is kept:
            size_class.pop()
        if self._latest[key] is kept:
            del self._latest[key]
        # The key's next change still links to this one.
        kept.change, kept.earlier = _FORGOTTEN, None


# Replaces a forgotten change, so that a remaining link to it keeps no value in memory.
_FORGOTTEN: Final = KeyChange(0, "", None, None)


def _drop_values(kept: _KeptChange | None) -> None:
    """Free the values of a change. The key's earlier changes share them, and no watcher can use those alone."""
    while kept is not None and kept.has_values:
        change = kept.change
        kept.change = KeyChange(change.revision, change.key, _emptied(change.now), _emptied(change.before))
        kept.has_values = False
        kept = kept.earlier


def _emptied(row: KeyValue | None) -> KeyValue | None:
    return None if row is None else msgspec.structs.replace(row, value=b"")
