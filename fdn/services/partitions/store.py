"""A node's `partitions.db`: the logs of a stream store, and one table of rows for each log.

The store's thread *folds* (applies) committed batches into the tables. A leader reads them on the user's loop, through
a second connection that waits for no write.

A log's table is `rows_SLOT`, where the *slot* is the log's number in this store. Its *base* is the header of the newest
batch that has been removed. A follower that needs removed batches *stages* the leader's rows in `incoming_SLOT`, and
the write of the leader's base makes that its table.
"""

import collections
import contextlib
import itertools
import math
import sqlite3
import threading
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import msgspec
from msgspec.structs import replace

from fdn.consensus.storage.database import open_database, open_reader
from fdn.errors import BadRequest, Corrupt, Unreachable
from fdn.services.log.batch_table import ROW_BYTES
from fdn.services.log.checksums import LogRecord
from fdn.services.log.incidents import counted
from fdn.services.log.records import FOLDED, LogBase, LogBatch, LogMetadata
from fdn.services.log.replication import LogWrite
from fdn.services.log.store import StreamStore
from fdn.services.partitions.lost_work import lost_work

__all__ = ("FILE", "CheckedRow", "PartitionStore", "RowReader")

FILE: Final = "partitions.db"
_COLUMNS: Final = "(key TEXT NOT NULL UNIQUE, crc INTEGER, value BLOB)"
_STATEMENT_ROWS: Final = 333  # each statement releases the interpreter's lock once, and has at most 999 values
_PAGE_ROWS: Final = 4096
_PAGE_BYTES: Final = 1024 * 1024
_FOLD_BYTES: Final = 256 * 1024  # of changes in memory; decoded, small rows take several times their size
_SCRUB_PAGES: Final = 2  # in one call
_NEEDED_S: Final = 15.0  # a follower's last read keeps the batches that follow it for this long
# the most that a log keeps for a follower, beyond `log_bytes`
_NEEDED_BYTES_MAX: Final = 1024 * 1024 * 1024
_decode_changes = msgspec.msgpack.Decoder(dict[str, bytes | None]).decode

_Changes = dict[str, bytes | None]  # None deletes the row
CheckedRow = tuple[str, int, bytes]  # key, checksum and value


class PartitionStore(StreamStore):
    """The store of one node's partitions. A batch's `total_bytes` counts its changes.

    Attributes:
        log_bytes: The size of the folded batches that each log keeps.
        reading: Held while the user's loop reads rows from the file.
    """

    NOUN = "partition"
    WORK = "work"
    FORMAT = 1

    def __init__(self, path: Path, node: str, log_bytes: int) -> None:
        super().__init__(path, node)
        self.log_bytes = log_bytes
        self.reading = threading.Lock()
        self._reader: sqlite3.Connection | None = None
        self._reads: dict[str, int] = {}  # the lowest index after which a follower has read since the last sweep
        self._needed: dict[str, tuple[int, float]] = {}  # such an index, and the wall time at which it expires
        self._unverified: list[tuple[str, str]] = []  # What `scrub` has left to verify: a log's uid, and the next key.

    def open(self, new_id: str) -> tuple[int, list[LogMetadata]]:
        found = super().open(new_id)
        self._reader = open_reader(self.path)
        with contextlib.suppress(sqlite3.OperationalError):  # a full disk can still be read
            for uid in self._logs:
                self.unstage(uid)
        return found

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()
        super().close()

    def reader(self, uid: str, fail: Callable[[Exception], NoReturn]) -> "RowReader":
        """Return the reader of a log's rows, for the user's loop. `fail` gets the errors of the disk."""
        assert self._reader is not None
        return RowReader(self._reader, self._find(uid)[0], self.reading, fail)

    def load(self, uid: str) -> tuple[LogBatch, LogBatch, dict[str, bytes | None]]:  # type: ignore[override]
        """Return the headers of the last folded batch and the last batch, and the changes between them."""
        log, last = self._find(uid)
        if log.applied > last:  # `recover` has chosen a replica that was still being filled
            self._set_log(log := replace(log, applied=last))
        return self._batches.header(log, log.applied), self._batches.header(log, last), self._changes(log, last)[0]

    def fetch(self, uid: str, after: int, applied: int = 0) -> tuple[LogBase | None, list[LogBatch]]:
        """Return the next batches for a follower. A base has no rows; the follower requests them in pages."""
        self._reads[uid] = min(after, self._reads.get(uid, after))
        return super().fetch(uid, after, applied)

    def page(self, uid: str, start: str) -> list[CheckedRow]:
        """Return the rows from the key `start` for a follower, and keep the log for that follower."""
        self._reads[uid] = 0
        return self._page(uid, start)

    def stage(self, uid: str, rows: Sequence[CheckedRow], is_first: bool) -> None:
        """Store a page of the leader's rows in a staging table. The log's next base makes that its table.

        Raises:
            Unreachable: The log, and with it the earlier pages, has been removed meanwhile.
        """
        table = f"incoming_{self._find(uid)[0].slot}"
        has_pages = self._query_int(f"SELECT count(*) FROM sqlite_master WHERE name = '{table}'")
        if uid not in self._logs or not (is_first or has_pages):
            raise Unreachable("this node's copy was removed during the transfer")
        with self._transaction():
            if is_first:
                self._recreate_table(table)
            self._put(table, rows)

    def unstage(self, uid: str) -> None:
        """Remove the pages of a transfer that has failed."""
        if uid in self._logs:
            with self._transaction():
                self._db.execute(f"DROP TABLE IF EXISTS incoming_{self._logs[uid].slot}")

    def scrub(self, restart: bool) -> bool:
        if restart:
            self._unverified = [(uid, "") for uid in self._logs]
        for _ in range(_SCRUB_PAGES):
            if self._unverified:
                uid, start = self._unverified.pop()
                if rows := self._page(uid, start):
                    # With `"\0"` appended, a key gives the next possible one.
                    self._unverified.append((uid, rows[-1][0] + "\0"))
        return super().scrub(restart) or bool(self._unverified)

    def _connect(self, *pragmas: str) -> sqlite3.Connection:
        # A fold's statements have journals of their own, for which SQLite would write each large row to a further file.
        return open_database(self.path, *pragmas, "temp_store=MEMORY", has_readers=True)

    def _set_log(self, log: LogRecord) -> None:
        if log.uid not in self._logs:
            self._recreate_table(f"rows_{log.slot}")
        super()._set_log(log)

    def _write_metadata(self, metadata: LogMetadata) -> None:
        if self.me not in metadata.all_replicas and metadata.uid in self._logs:
            self._db.execute(f"DROP TABLE IF EXISTS incoming_{self._logs[metadata.uid].slot}")
        super()._write_metadata(metadata)

    def _clear(self, log: LogRecord) -> LogRecord:
        self._recreate_table(f"rows_{log.slot}")
        return super()._clear(log)

    def _write_log(self, write: LogWrite) -> None:
        super()._write_log(write)
        # A base from the leader makes the staged rows the table. A base with index 0 only empties the log.
        if write.base is not None and write.base.header.index and (log := self._logs.get(write.uid)):
            self._db.execute(f"DROP TABLE rows_{log.slot}")
            self._db.execute(f"ALTER TABLE incoming_{log.slot} RENAME TO rows_{log.slot}")

    def _describe_discarded(self, log: LogRecord, after: int, last: int) -> tuple[str, Iterable[Mapping[str, Any]]]:
        is_trimmed = after < log.base.index  # any row of the table may then have changed
        changes = self._changes(replace(log, applied=log.applied if is_trimmed else after), last)[0]

        def rows() -> Iterator[tuple[str, bytes | None]]:
            yield from changes.items()
            if is_trimmed:
                table = self._db.execute(f"SELECT key, value FROM rows_{log.slot} ORDER BY rowid DESC")
                with contextlib.closing(table):
                    yield from (row for row in table if row[0] not in changes)

        work = lost_work(key for key, _ in rows())
        counts = collections.Counter(it["lost"] for it in work)
        summary = ", ".join(counted(count, kind) for kind, count in counts.items())
        if not summary and changes:
            summary = counted(len(changes), "row")
        if summary and is_trimmed:
            summary += ", of which some may be unchanged"
        return summary, itertools.chain(work, ({"key": key, "value": value} for key, value in rows()))

    def _recreate_table(self, table: str) -> None:
        self._db.execute(f"DROP TABLE IF EXISTS {table}")
        self._db.execute(f"CREATE TABLE {table} {_COLUMNS}")

    def _put(self, table: str, rows: Sequence[CheckedRow]) -> None:
        for start in range(0, len(rows), _STATEMENT_ROWS):
            some = rows[start : start + _STATEMENT_ROWS]
            placeholders = ",".join(["(?,?,?)"] * len(some))
            self._db.execute(f"REPLACE INTO {table} VALUES {placeholders}", [*itertools.chain.from_iterable(some)])

    def _fold(self, log: LogRecord, applied: int, changes: Mapping[str, bytes | None]) -> LogRecord:
        table, ordered = f"rows_{log.slot}", sorted(changes.items())
        deleted = [key for key, value in ordered if value is None]
        # A deletion needs one value per row instead of three.
        for start in range(0, len(deleted), 3 * _STATEMENT_ROWS):
            some = deleted[start : start + 3 * _STATEMENT_ROWS]
            self._db.execute(f"DELETE FROM {table} WHERE key IN ({','.join('?' * len(some))})", some)
        self._put(table, [(key, _crc(key, value), value) for key, value in ordered if value is not None])
        return replace(log, applied=applied)

    def _sweep(self, metadata: LogMetadata, commit: int, wall: float) -> tuple[LogBatch, float]:
        """Fold and trim a log. Returns the header of the last folded batch, and the time of the next sweep."""
        (log, last), table = self._find(metadata.uid, commit), self._batches
        old, tip = log, table.header(log, last)
        if metadata.uid in self._reads:
            self._needed[metadata.uid] = self._reads.pop(metadata.uid), wall + _NEEDED_S
        needed, due_at = self._needed.get(metadata.uid, (0, 0.0))
        # The log is trimmed up to this total size, or less while a follower still needs its batches.
        size = tip.total_bytes - self.log_bytes
        if due_at > wall:
            size = min(size, max(table.header(log, min(needed, last)).total_bytes, size - _NEEDED_BYTES_MAX))
        with contextlib.closing(self._unfolded(log, tip.index)) as groups:
            for header, changes in groups:
                log = self._fold(log, header.index, changes)
                # The next rows reuse the pages of these batches, so the file neither grows twice nor has to shrink.
                if header.total_bytes <= size:
                    log = self._trim(log, header)
        if size > log.base.total_bytes:
            log = self._trim(log, self._last_within(log, tip, size))
        if log is not old:
            self._set_log(log)
        return tip, due_at if due_at > wall else math.inf

    def _unfolded(self, log: LogRecord, last: int) -> Generator[tuple[LogBatch, _Changes]]:
        """Yield the changes to fold in groups of about `_FOLD_BYTES`, each with the header of its last batch.

        One pass reads each batch once. A search for a header would read and verify whole batches again.
        """
        changes: _Changes = {}
        size = 0
        with contextlib.closing(self._batches.walk(log, log.applied, last, events=False)) as batches:
            for batch in batches:
                changes.update(_decode_changes(batch.changes or FOLDED))
                size += len(batch.changes) + ROW_BYTES
                if size >= _FOLD_BYTES or batch.index == last:
                    yield replace(batch, changes=b""), changes
                    changes, size = {}, 0

    def _trim(self, log: LogRecord, base: LogBatch) -> LogRecord:
        """Remove the batches up to the header `base`."""
        self._batches.remove(log, 0, base.index)
        return replace(log, base=base)

    def _last_within(self, log: LogRecord, tip: LogBatch, total_bytes: int) -> LogBatch:
        """Return the header of the last batch up to `tip` whose total size is at most `total_bytes`."""
        if tip.total_bytes <= total_bytes:
            return tip
        return self._batches.search(log, tip.index, lambda it: it.total_bytes <= total_bytes)

    def _page(self, uid: str, start: str) -> list[CheckedRow]:
        if (log := self._logs.get(uid)) is None:
            return []
        rows, size = [], 0
        query = f"SELECT key, crc, value FROM rows_{log.slot} WHERE key >= ? ORDER BY key LIMIT {_PAGE_ROWS}"
        with contextlib.closing(self._db.execute(query, (start,))) as found:
            for key, crc, value in found:
                rows.append((key, crc, _verified(log, key, crc, value)))
                if (size := size + len(key) + len(value)) >= _PAGE_BYTES:
                    break
        return rows


class RowReader:
    """The `StoredRows` of one log. It verifies each row that it returns."""

    def __init__(
        self, database: sqlite3.Connection, log: LogRecord, lock: threading.Lock, fail: Callable[[Exception], NoReturn]
    ) -> None:
        self._db = database
        self._log = log
        self._lock = lock
        self._fail = fail
        select = f"SELECT key, crc, value FROM rows_{log.slot} WHERE key"
        self._get = f"{select} = ?"
        self._scans = [f"{select} >= ? AND key < ? ORDER BY key {order} LIMIT ?" for order in ("ASC", "DESC")]

    def get(self, key: str) -> bytes | None:
        """Return a row's value."""
        rows = self._read(self._get, (key,))
        return rows[0][1] if rows else None

    def scan(self, start: str, end: str, limit: int, reverse: bool) -> list[tuple[str, bytes]]:
        """Return the first or the last `limit` rows with `start <= key < end`."""
        return self._read(self._scans[reverse], (start, end, min(int(limit), 2**62)))

    def _read(self, query: str, values: tuple[str | int, ...]) -> list[tuple[str, bytes]]:
        try:
            with self._lock:
                rows = self._db.execute(query, values).fetchall()
            return [(key, _verified(self._log, key, crc, value)) for key, crc, value in rows]
        except UnicodeEncodeError as error:
            raise BadRequest(f"the key {error.object[:100]!a} is not valid Unicode") from None
        except (sqlite3.Error, Corrupt, UnicodeDecodeError) as error:
            self._fail(error)


def _crc(key: str, value: bytes) -> int:
    return zlib.crc32(value, zlib.crc32(key.encode(), len(key)))


def _verified(log: LogRecord, key: object, crc: object, value: object) -> bytes:
    if type(key) is str and type(value) is bytes and _crc(key, value) == crc:
        return value
    raise Corrupt(f"a row of partition {log.name} fails its checksum")
