"""A node's stream store: one SQLite file for all streams, one row for each batch. One thread uses it at a time.

A batch's row id is its log's slot and its index. Sequence, time and size rise with the index, so a binary search
replaces every secondary index, and an append touches one table.
"""

import bisect
import contextlib
import math
import os
import sqlite3
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from fdn.errors import ConfigError, Corrupt
from fdn.services.streams.records import EventBatch, LogBase, StreamRow
from fdn.services.streams.replication import LogWrite
from fdn.services.streams.sequencer import apply_changes

__all__ = ("FILE", "FORMAT", "StoreWrite", "StreamStore")

FILE: Final = "streams.db"
FORMAT: Final = 1
_INDEX_BITS: Final = 40
_INDEX_MAX: Final = (1 << _INDEX_BITS) - 1
_READ_BYTES: Final = 512 * 1024  # a read ends with the batch that passes this size
_READ_BATCHES_MAX: Final = 4096
_REMOVE_BYTES_MAX: Final = 256 * 1024 * 1024  # of one log in one sweep, during which appends wait
_PAGE_BYTES: Final = 4096
_SPARE_PAGES: Final = 4096  # free pages that stay in the file
_SETUP: Final = f"""
PRAGMA page_size={_PAGE_BYTES}; PRAGMA auto_vacuum=INCREMENTAL; PRAGMA journal_mode=WAL;
BEGIN;
CREATE TABLE facts (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE streams (name TEXT PRIMARY KEY, row BLOB) WITHOUT ROWID;
CREATE TABLE logs (slot INTEGER PRIMARY KEY, name TEXT UNIQUE, uid TEXT UNIQUE, base BLOB, applied INTEGER);
CREATE TABLE state (slot INTEGER, key TEXT, value BLOB, PRIMARY KEY (slot, key));
CREATE TABLE batches (id INTEGER PRIMARY KEY, epoch INTEGER, last INTEGER, time REAL, total_bytes INTEGER,
    crc INTEGER, changes BLOB, events BLOB);
PRAGMA user_version={FORMAT};
COMMIT;
"""
_HEADER: Final = f"id & {_INDEX_MAX}, epoch, last, time, total_bytes"
_encode = msgspec.msgpack.Encoder().encode
_decode_changes = msgspec.msgpack.Decoder(dict[str, bytes | None]).decode
_decode_header = msgspec.msgpack.Decoder(EventBatch).decode

StoreWrite = LogWrite | StreamRow | int  # a number is the catalog's serial


class StreamStore:
    """The store of the node `node`. Methods raise `sqlite3.Error` or `OSError` when the disk fails.

    Attributes:
        me: The name of this store's copies, after `open`.
    """

    _db: sqlite3.Connection

    def __init__(self, path: Path, node: str) -> None:
        self.path = path
        self.me = ""
        self._node = node
        self._slots: dict[str, int] = {}

    def open(self, new_id: str) -> tuple[int, list[StreamRow]]:
        """Open or create the file, and return the catalog's serial and rows.

        Raises:
            ConfigError: A newer version of fdn wrote the file.
        """
        db = self._db = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
        db.executescript(
            "PRAGMA locking_mode=EXCLUSIVE; PRAGMA synchronous=FULL; PRAGMA fullfsync=ON; PRAGMA secure_delete=OFF;"
            "PRAGMA journal_size_limit=16777216"
        )
        found = self._number("PRAGMA user_version")
        if found > FORMAT:
            raise ConfigError(f"{self.path} has format {found}; this fdn reads format {FORMAT}", hint="upgrade fdn")
        if not found:
            db.executescript(_SETUP)
        db.execute("INSERT OR IGNORE INTO facts VALUES ('id', ?), ('serial', 0)", (new_id,))
        # A killed process may have left commits that only the page cache holds. This copy will report them as synced.
        with contextlib.suppress(FileNotFoundError), Path(f"{self.path}-wal").open("rb") as wal:
            os.fsync(wal.fileno())
        facts = dict(db.execute("SELECT * FROM facts"))
        self.me = f"{self._node}/{facts['id']}"
        rows = db.execute("SELECT row FROM streams")
        return facts["serial"], [msgspec.msgpack.decode(row, type=StreamRow) for (row,) in rows]

    def close(self) -> None:
        """Close the file, if it is open."""
        if hasattr(self, "_db"):
            self._db.close()

    def shapes(self) -> dict[str, tuple[dict[int, int], int]]:
        """Return the index of each epoch's last batch and a committed index, for each log by uid."""
        return {uid: self._shape(uid) for (uid,) in self._db.execute("SELECT uid FROM logs").fetchall()}

    def write(self, writes: Sequence[StoreWrite]) -> None:
        """Apply all writes or none, with one sync."""
        match writes:
            case [LogWrite(batches=[_], truncates=False, base=None) as only]:
                self._write_log(only)  # one statement is a transaction
                return
        with self._transaction():
            for write in writes:
                if isinstance(write, LogWrite):
                    self._write_log(write)
                elif isinstance(write, StreamRow):
                    self._write_row(write)
                else:
                    self._db.execute("UPDATE facts SET value = ? WHERE name = 'serial'", (write,))

    def load(self, uid: str) -> tuple[EventBatch, EventBatch, dict[str, bytes]]:
        """Return the headers of a log's base and last batch, and the state after that batch."""
        slot, base, applied = self._log(uid)
        state = self._state(slot)
        apply_changes(state, self._changes(slot, applied, _INDEX_MAX))
        tip = self._header(slot, base, _INDEX_MAX)
        if applied > tip.index:  # `recover` has chosen a copy that was still being filled
            self._set_base(slot, base, tip.index, {})
        return base, tip, state

    def fetch(self, uid: str, after: int) -> tuple[LogBase | None, list[EventBatch]]:
        """Return the next batches for a follower, and the base if retention has passed the index `after`."""
        slot, base, applied = self._log(uid)
        batches = self._batches(slot, max(after, base.index), _INDEX_MAX, math.inf)
        return LogBase(base, applied, self._state(slot)) if after < base.index else None, batches

    def read(self, uid: str, start: int, since: float, limit: int, commit: int) -> tuple[int, int, list[EventBatch]]:
        """Read committed batches from the sequence `start` and the time `since`, for about `limit` events.

        Returns:
            The first stored sequence, the first sequence in the range, and the batches.
        """
        slot, base, _ = self._log(uid)
        before = self._search(slot, base, commit, lambda it: it.last < start or it.time < since)
        start = max(start, before.last + 1)
        return base.last + 1, start, self._batches(slot, before.index, commit, start + limit - 1)

    def sweep(self, logs: Sequence[tuple[StreamRow, int]], wall: float) -> list[tuple[EventBatch, float]]:
        """Fold state changes and apply retention, for each log up to a committed index.

        Returns:
            Each log's base, and the wall time at which the log needs its next sweep.
        """
        with self._transaction():
            return [self._sweep(*log, wall) for log in logs]

    def shrink(self) -> bool:
        """Return some free pages to the file system. Returns whether more can be returned."""
        spare = self._number("PRAGMA freelist_count") - _SPARE_PAGES - self._number("PRAGMA page_count") // 4
        if spare > 0:
            self._db.executescript(f"PRAGMA incremental_vacuum({_SPARE_PAGES}); PRAGMA wal_checkpoint")
        return spare > 0

    def checkpoint(self) -> None:
        """Move the write-ahead log into the file, so that the next write reuses the log's space."""
        self._db.executescript("PRAGMA wal_checkpoint(RESTART)")

    def usage(self) -> tuple[int, int]:
        """Return the bytes in use, and the bytes that are free in the file and on its disk."""
        spare, disk = self._number("PRAGMA freelist_count"), os.statvfs(self.path.parent)
        used = self._number("PRAGMA page_count") - spare
        return used * _PAGE_BYTES, spare * _PAGE_BYTES + disk.f_bavail * disk.f_frsize

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[None]:
        self._db.execute("BEGIN")
        try:
            yield
            self._db.execute("COMMIT")
        except BaseException:
            self._slots.clear()
            self._db.rollback()
            raise

    def _number(self, query: str) -> int:
        return int(self._db.execute(query).fetchone()[0])

    def _log(self, uid: str) -> tuple[int, EventBatch, int]:
        """Return slot, base and applied index. A removed log reads as the empty slot 0."""
        found = self._db.execute("SELECT slot, base, applied FROM logs WHERE uid = ?", (uid,)).fetchone()
        return (found[0], _decode_header(found[1]), found[2]) if found else (0, EventBatch(), 0)

    def _shape(self, uid: str) -> tuple[dict[int, int], int]:
        slot, base, applied = self._log(uid)
        end = self._header(slot, base, _INDEX_MAX)
        ends = {end.epoch: end.index}
        while end.epoch > base.epoch:
            end = self._search(slot, base, end.index, lambda it: it.epoch not in ends)
            ends[end.epoch] = end.index
        return dict(reversed(ends.items())), applied

    def _write_row(self, row: StreamRow) -> None:
        """Store a row, and create or remove this node's log as the row says."""
        db, uid = self._db, row.uid if self.me in row.holders else ""
        db.execute("INSERT OR REPLACE INTO streams VALUES (?, ?)", (row.name, _encode(row)))
        if old := db.execute("SELECT slot, uid FROM logs WHERE name = ? AND uid != ?", (row.name, uid)).fetchone():
            self._clear(old[0])
            self._slots.pop(old[1], None)
            db.execute("DELETE FROM logs WHERE slot = ?", old[:1])
        if uid:
            db.execute("INSERT OR IGNORE INTO logs VALUES (NULL, ?, ?, ?, 0)", (row.name, uid, _encode(EventBatch())))

    def _write_log(self, write: LogWrite) -> None:
        slot = self._slots.get(write.uid) or self._slots.setdefault(write.uid, self._log(write.uid)[0])
        if write.base is not None:
            self._clear(slot)
            self._set_base(slot, write.base.header, write.base.applied, {**write.base.state})
        if write.truncates:
            self._remove(slot, write.batches[0].index - 1, _INDEX_MAX)
        for it in write.batches:
            self._db.execute(
                "INSERT OR REPLACE INTO batches VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                (_id(slot, it.index), it.epoch, it.last, it.time, it.total_bytes, _crc(it), it.changes, it.events),
            )

    def _clear(self, slot: int) -> None:
        self._remove(slot, 0, _INDEX_MAX)
        self._db.execute("DELETE FROM state WHERE slot = ?", (slot,))

    def _remove(self, slot: int, after: int, last: int) -> None:
        self._db.execute("DELETE FROM batches WHERE id > ? AND id <= ?", (_id(slot, after), _id(slot, last)))

    def _set_base(self, slot: int, base: EventBatch, applied: int, changes: dict[str, bytes | None]) -> None:
        db, items = self._db, changes.items()
        db.executemany("DELETE FROM state WHERE slot = ? AND key = ?", [(slot, key) for key, it in items if it is None])
        db.executemany("REPLACE INTO state VALUES (?, ?, ?)", [(slot, *it) for it in items if it[1] is not None])
        db.execute("UPDATE logs SET base = ?, applied = ? WHERE slot = ?", (_encode(base), applied, slot))

    def _state(self, slot: int) -> dict[str, bytes]:
        return dict(self._db.execute("SELECT key, value FROM state WHERE slot = ?", (slot,)))

    def _select(self, columns: str, slot: int, after: int, last: int, order: str = "") -> sqlite3.Cursor:
        query = f"SELECT {columns} FROM batches WHERE id > ? AND id <= ? ORDER BY id {order}"
        return self._db.execute(query, (_id(slot, after), _id(slot, last)))

    def _changes(self, slot: int, after: int, last: int) -> dict[str, bytes | None]:
        merged: dict[str, bytes | None] = {}
        for (changes,) in self._select("changes", slot, after, last):
            if changes:
                merged.update(_decode_changes(changes))
        return merged

    def _header(self, slot: int, base: EventBatch, index: int) -> EventBatch:
        """Return the header of the last batch at or before `index`."""
        found = self._select(_HEADER, slot, 0, index, "DESC LIMIT 1").fetchone()
        return EventBatch(*found) if found else base

    def _search(self, slot: int, base: EventBatch, last: int, holds: Callable[[EventBatch], bool]) -> EventBatch:
        """Return the last header up to the index `last` for which a condition on a log's prefix holds, or `base`."""
        indexes = range(base.index + 1, last + 1)
        count = bisect.bisect_left(indexes, True, key=lambda index: not holds(self._header(slot, base, index)))
        return self._header(slot, base, base.index + count)

    def _batches(self, slot: int, after: int, last: int, last_sequence: float) -> list[EventBatch]:
        batches, size = [], 0
        with contextlib.closing(self._select(f"crc, {_HEADER}, events, changes", slot, after, last)) as rows:
            for crc, *fields in rows:
                batches.append(batch := EventBatch(*fields))
                if crc != _crc(batch) or batch.index != after + len(batches):
                    raise Corrupt(f"batch {after + len(batches)} of log {slot} fails its checksum")
                size += len(batch.events) + len(batch.changes)
                if size >= _READ_BYTES or batch.last >= last_sequence or len(batches) == _READ_BATCHES_MAX:
                    break
        return batches

    def _sweep(self, row: StreamRow, commit: int, wall: float) -> tuple[EventBatch, float]:
        (slot, old, applied), policy = self._log(row.uid), row.policy
        tip = self._header(slot, old, commit)
        keep_s = policy.keep or math.inf
        sequence = max(row.purged or -1, tip.last - (policy.events_max or math.inf))
        size = tip.total_bytes - (policy.bytes_max or math.inf)
        base = self._search(
            slot, old, tip.index, lambda it: it.time <= wall - keep_s or it.last <= sequence or it.total_bytes <= size
        )
        due_at = self._header(slot, old, base.index + 1).time + keep_s if base.index < tip.index else math.inf
        if base.total_bytes > (most := old.total_bytes + _REMOVE_BYTES_MAX):
            index = self._search(slot, old, base.index, lambda it: it.total_bytes <= most).index
            base, due_at = self._header(slot, old, index + 1), wall
        if tip.index > applied or base != old:
            self._set_base(slot, base, max(applied, tip.index), self._changes(slot, applied, tip.index))
            self._remove(slot, 0, base.index)
        return base, due_at


def _id(slot: int, index: int) -> int:
    return slot << _INDEX_BITS | index


def _crc(batch: EventBatch) -> int:
    header = b"%d %d %d" % (batch.index, batch.epoch, batch.last)
    return zlib.crc32(batch.events, zlib.crc32(batch.changes, zlib.crc32(header)))
