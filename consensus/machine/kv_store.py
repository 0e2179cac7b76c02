"""The key-value store of the state machine: keys, values and revisions."""

import bisect
import itertools
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from fdn.consensus.claims import ClaimRefused
from fdn.consensus.machine.commands import (
    ABSENT,
    Add,
    Compare,
    Delete,
    Expire,
    Get,
    KeepingAdd,
    KeyValue,
    Operator,
    Property,
    Put,
    Replace,
    TruncatedEntries,
    Txn,
    TxnResult,
)
from fdn.consensus.machine.history import KeyChange
from fdn.consensus.machine.limits import MachineLimits

__all__ = ("KeyValueStore", "TooMuch")

_DIGITS_MAX: Final = 40  # digits of a number that `Add` works on: more than any counter needs
# Precedes a key in the key of its expiry record. The record counts while both have the same revision.
_EXPIRY_PREFIX: Final = "fdn.ttl/"


class TooMuch(Exception):
    """A limit would be exceeded. The message names the limit."""


class KeyValueStore:
    """The key-value part of the state machine. It is deterministic: results depend only on arguments and content."""

    def __init__(self, limits: MachineLimits) -> None:
        self._limits = limits
        self._entries: dict[str, KeyValue] = {}
        self._keys: list[str] = []  # sorted, so a prefix is a range
        self._ephemeral_keys: dict[int, set[str]] = {}  # ephemeral keys by session
        self._bytes = 0

    @property
    def size(self) -> int:
        """Bytes of keys and values."""
        return self._bytes

    def __len__(self) -> int:
        return len(self._entries)

    def check(self, txn: Txn) -> None:
        """Validate a transaction before any of it is applied.

        Raises:
            TooMuch: A limit would be exceeded.
            ClaimRefused: An `Add` targets a value that is not a whole number, or a key that the same branch puts.
        """
        limits = self._limits
        if len(txn.then) == 1 and not txn.when and not txn.otherwise and type(put := txn.then[0]) is Put:
            key_bytes, value_bytes = len(put.key.encode()), len(put.value)  # the commonest transaction
            fits = 0 < key_bytes <= limits.key_bytes_max and value_bytes <= limits.value_bytes_max
            if fits and self._bytes + key_bytes + value_bytes <= limits.bytes_max:
                return
        if max(len(txn.when), len(txn.then), len(txn.otherwise)) > limits.operations_max:
            raise TooMuch(f"a transaction may have {limits.operations_max} conditions and as many operations")
        for operation in (*txn.when, *txn.then, *txn.otherwise):
            if not operation.key and not (isinstance(operation, Get | Delete) and operation.prefix):
                raise TooMuch("a key needs at least one character")
            if len(operation.key.encode()) > limits.key_bytes_max:
                raise TooMuch(f"a key may have {limits.key_bytes_max} bytes: {operation.key[:40]!r}...")
            if isinstance(operation, Put) and len(operation.value) > limits.value_bytes_max:
                raise TooMuch(f"a value of {len(operation.value)} bytes exceeds {limits.value_bytes_max}")
        for branch in (txn.then, txn.otherwise):
            if not branch:
                continue
            if any(isinstance(it, Add) for it in branch):
                self._check_sums(branch)
            added = sum(map(_added_bytes, branch))
            if added and self._bytes + added > limits.bytes_max:
                raise TooMuch(f"{self._bytes} bytes are held, and {added} more exceed {limits.bytes_max}")

    def apply(self, txn: Txn, revision: int, session: int) -> tuple[TxnResult, list[KeyChange]]:
        """Apply a transaction that has passed `check`. Return its result, and the changes for watches."""
        holds = not txn.when or all(map(self.holds, txn.when))
        changes: list[KeyChange] = []
        entries: list[tuple[KeyValue, ...]] = []
        for operation in txn.then if holds else txn.otherwise:
            if isinstance(operation, Replace):
                entries.append(self._replace(operation.key, operation.value, revision, changes))
            elif isinstance(operation, Put):
                entries.append(self._put(operation, revision, session, changes))
            elif isinstance(operation, Expire):
                entries.append(self._expire(operation, revision, changes))
            elif isinstance(operation, Delete):
                entries.append(self._delete(operation, revision, changes))
            elif isinstance(operation, Get):
                entries.append(self.get(operation))
            else:
                entries.append(self._add(operation, revision, session, changes))
        return TxnResult(holds, tuple(entries), revision), changes if len(changes) < 2 else _merged(changes)

    def holds(self, condition: Compare) -> bool:
        """Return whether a condition holds."""
        entry = self._entries.get(condition.key)
        found: int | bytes
        wanted: int | bytes = condition.number
        match condition.property:
            case Property.VALUE:
                if entry is None:
                    return condition.operator is Operator.UNEQUAL
                found, wanted = entry.value, condition.value
            case Property.CREATED:
                found = ABSENT if entry is None else entry.created
            case Property.MODIFIED:
                found = ABSENT if entry is None else entry.modified
            case Property.VERSION:
                found = ABSENT if entry is None else entry.version
        match condition.operator:
            case Operator.EQUAL:
                return found == wanted
            case Operator.UNEQUAL:
                return found != wanted
            case Operator.LESS:
                return found < wanted  # type: ignore[operator]  # both numbers, or both bytes
            case Operator.GREATER:
                return found > wanted  # type: ignore[operator]

    def get(self, wanted: Get) -> tuple[KeyValue, ...]:
        """Return the current entries that a `Get` selects."""
        if not wanted.prefix:
            entry = self._entries.get(wanted.key)
            return () if entry is None else (entry,)
        limit = min(wanted.limit or self._limits.rows_max, self._limits.rows_max)
        first = bisect.bisect_left(self._keys, max(wanted.key, wanted.start))
        # Keys cut to the prefix's length are still sorted, so this finds the end of the prefix's range.
        end = bisect.bisect_right(self._keys, wanted.key, first, key=lambda key: key[: len(wanted.key)])
        found = tuple(self._entries[self._keys[at]] for at in range(first, min(first + limit, end)))
        return TruncatedEntries.of(found, end - first)

    def end_session(self, session: int, revision: int) -> list[KeyChange]:
        """Remove the ephemeral keys of a session."""
        changes: list[KeyChange] = []
        for key in sorted(self._ephemeral_keys.get(session, ())):
            self._remove(key, revision, changes)
        return changes

    # -- snapshots and mirroring

    def dump(self) -> Iterator[KeyValue]:
        """Return all entries as they are now, in key order."""
        keys, entries = self._keys.copy(), self._entries.copy()  # ten times faster than looking up every entry now
        return (entries[key] for key in keys)

    def load(self, entries: Iterable[KeyValue]) -> None:
        """Replace the content with these entries, which must be in key order."""
        self._entries = {entry.key: entry for entry in entries}
        self._keys = list(self._entries)
        self._ephemeral_keys = {}
        self._bytes = 0
        for entry in self._entries.values():
            self._bytes += _entry_bytes(entry)
            if entry.session:
                self._ephemeral_keys.setdefault(entry.session, set()).add(entry.key)

    def apply_changes(self, changes: Iterable[KeyChange]) -> None:
        """Apply, in order, changes that another store has made. They overwrite the local entries of their keys."""
        for change in changes:
            if change.now is not None:
                self._set(change.now)
            elif change.key in self._entries:
                # The empty list discards the change that `_remove` records.
                self._remove(change.key, change.revision, [])

    # -- one entry

    def _put(self, put: Put, revision: int, session: int, changes: list[KeyChange]) -> tuple[KeyValue, ...]:
        before = self._entries.get(put.key)
        owner = session if put.ephemeral else 0
        if before is None:
            # The numbers are `created`, `modified`, `version` and `session`.
            now = KeyValue(put.key, put.value, revision, revision, 1, owner)
        else:
            now = KeyValue(put.key, put.value, before.created, revision, before.version + 1, owner)
        self._set(now)
        changes.append(KeyChange(revision, put.key, now, before))
        return () if before is None else (before,)

    def _replace(self, key: str, value: bytes, revision: int, changes: list[KeyChange]) -> tuple[KeyValue, ...]:
        if (before := self._entries.get(key)) is None:
            return ()
        record = self._entries.get(_EXPIRY_PREFIX + key)
        if record is not None and record.modified == before.modified:
            self._put(Put(record.key, record.value), revision, 0, changes)
        return self._put(Put(key, value, ephemeral=True), revision, before.session, changes)

    def _expire(self, expire: Expire, revision: int, changes: list[KeyChange]) -> tuple[KeyValue, ...]:
        record = self._entries.get(_EXPIRY_PREFIX + expire.key)
        if record is not None and record.value == expire.record:
            self._remove(record.key, revision, changes)
            if (entry := self._entries.get(expire.key)) is not None and entry.modified == record.modified:
                self._remove(entry.key, revision, changes)
        return ()

    def _set(self, entry: KeyValue) -> None:
        """Insert or replace an entry, and update the sorted keys, the size and the ephemeral keys."""
        before = self._entries.get(entry.key)
        if before is None:
            bisect.insort(self._keys, entry.key)
            self._bytes += _entry_bytes(entry)
        else:
            self._bytes += len(entry.value) - len(before.value)
            if before.session:
                self._disown(before)
        self._entries[entry.key] = entry
        if entry.session:
            self._ephemeral_keys.setdefault(entry.session, set()).add(entry.key)

    def _add(self, add: Add, revision: int, session: int, changes: list[KeyChange]) -> tuple[KeyValue, ...]:
        before = self._entries.get(add.key)
        total = add.amount + (0 if before is None else int(before.value))
        if before is not None and isinstance(add, KeepingAdd):
            self._replace(add.key, b"%d" % total, revision, changes)
        else:
            self._put(Put(add.key, b"%d" % total), revision, session, changes)
        return (self._entries[add.key],)

    def _check_sums(self, branch: Iterable[Put | Delete | Get | Add]) -> None:
        put = {each.key for each in branch if isinstance(each, Put)}
        for each in branch:
            if not isinstance(each, Add):
                continue
            entry = self._entries.get(each.key)
            if each.key in put:
                raise ClaimRefused(f"a transaction may put a key or add to it, not both: {each.key[:40]!r}")
            if entry is not None and not _is_number(entry.value):
                raise ClaimRefused(
                    f"nothing can be added to the value of {each.key[:40]!r}, which is not a whole number"
                )

    def _delete(self, delete: Delete, revision: int, changes: list[KeyChange]) -> tuple[KeyValue, ...]:
        keys = [delete.key] if delete.key in self._entries else []
        if delete.prefix:
            from_here = itertools.islice(self._keys, bisect.bisect_left(self._keys, delete.key), None)
            keys = list(itertools.takewhile(lambda key: key.startswith(delete.key), from_here))
        found = tuple(self._entries[key] for key in keys)
        for key in keys:
            self._remove(key, revision, changes)
        return TruncatedEntries.of(found[: self._limits.rows_max], len(found))

    def _remove(self, key: str, revision: int, changes: list[KeyChange]) -> None:
        entry = self._entries.pop(key)
        del self._keys[bisect.bisect_left(self._keys, key)]
        self._bytes -= _entry_bytes(entry)
        self._disown(entry)
        changes.append(KeyChange(revision, key, None, entry))

    def _disown(self, entry: KeyValue) -> None:
        if entry.session:
            keys = self._ephemeral_keys[entry.session]
            keys.discard(entry.key)
            if not keys:
                del self._ephemeral_keys[entry.session]


def _is_number(value: bytes) -> bool:
    return value.removeprefix(b"-").isdigit() and len(value) <= _DIGITS_MAX


def _added_bytes(operation: Put | Delete | Get | Add) -> int:
    """Return the most bytes that an operation can add to the store."""
    if isinstance(operation, Put):
        return len(operation.key.encode()) + len(operation.value)
    return len(operation.key.encode()) + _DIGITS_MAX if isinstance(operation, Add) else 0


def _entry_bytes(entry: KeyValue) -> int:
    return len(entry.key.encode()) + len(entry.value)


def _merged(changes: list[KeyChange]) -> list[KeyChange]:
    """Merge a transaction's changes into one per key, from the entry before it to the entry after it."""
    merged: dict[str, KeyChange] = {}
    for change in changes:
        first = merged.get(change.key)
        merged[change.key] = change if first is None else msgspec.structs.replace(change, before=first.before)
    # A key that the transaction both created and deleted has no change.
    return [change for change in merged.values() if change.now is not None or change.before is not None]
