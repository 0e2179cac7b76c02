"""A node's stream store: one SQLite file for all streams, one row for each batch. One thread uses it at a time.

Besides the batches, the file holds the catalog's metadata records, and each log's key-value state. A *sweep* folds
committed changes into that state, and applies retention. A log's *base* is the header of the newest batch that
retention has removed, and its *tip* is its last batch. A mark file beside the store detects a rollback of the disk.
"""

import contextlib
import itertools
import math
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fdn.consensus.storage import device
from fdn.consensus.storage.database import open_database, transaction
from fdn.consensus.storage.rollback_mark import ProgressMark, Trust
from fdn.errors import ConfigError, Corrupt
from fdn.migrations.streams import checked_metadata, checked_tables
from fdn.services.log import checksums
from fdn.services.log.batch_table import ROW_BYTES, BatchTable
from fdn.services.log.checksums import LogRecord, state_digest
from fdn.services.log.future_batches import FutureBatches
from fdn.services.log.incidents import counted, utc_text, write_incident
from fdn.services.log.records import FOLDED, Incident, LogBase, LogBatch, LogMetadata, apply_changes, events_of
from fdn.services.log.replication import LogWrite

__all__ = ("FILE", "FORMAT", "StoreWrite", "StreamStore")

FILE: Final = "streams.db"
FORMAT: Final = 2  # a file has format 1 until its first compaction
_READ_BYTES: Final = 512 * 1024  # a read ends with the batch that passes this size
_READ_BATCHES_MAX: Final = 4096
_REMOVE_BYTES_MAX: Final = 256 * 1024 * 1024  # of one log in one sweep, during which appends wait
_UNCONFIRMED_S: Final = 5.0  # between two sweeps that wait for the cluster's time
_AHEAD_S: Final = 5.0  # a batch's time counts as wrong if it is this far in the future
_SCRUB_READS: Final = 8  # in one call
_PAGE_BYTES: Final = 4096
_SPARE_PAGES: Final = 32  # free pages that stay in the file, besides an eighth of it
_SHRINK_PAGES_MIN: Final = 256  # in one call on a full disk; the write-ahead log keeps room for them
_SHRINK_PAGES_MAX: Final = 4096  # in one call
_WAL_BYTES_KEPT: Final = 1000 * _PAGE_BYTES  # SQLite checkpoints after 1,000 pages, so only a burst needs more
_PRAGMAS: Final = (f"page_size={_PAGE_BYTES}", "secure_delete=OFF", f"journal_size_limit={_WAL_BYTES_KEPT}")
_SETUP: Final = """
BEGIN;
CREATE TABLE facts (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE streams (name TEXT PRIMARY KEY, row BLOB) WITHOUT ROWID;
CREATE TABLE logs (slot INTEGER PRIMARY KEY, name TEXT UNIQUE, uid TEXT UNIQUE, base BLOB, applied INTEGER);
CREATE TABLE state (slot INTEGER, key TEXT, value BLOB, PRIMARY KEY (slot, key));
CREATE TABLE batches (id INTEGER PRIMARY KEY, epoch INTEGER, last INTEGER, time REAL, total_bytes INTEGER,
    crc INTEGER, changes BLOB, events BLOB);
PRAGMA user_version=1;
COMMIT;
"""
_NO_LOG: Final = LogRecord()  # a removed log reads as the empty slot 0
_decode_changes = msgspec.msgpack.Decoder(dict[str, bytes | None]).decode

StoreWrite = LogWrite | LogMetadata | Trust | int  # a plain number is the catalog's serial


class _StoreMetadata(msgspec.Struct, frozen=True):
    """The store's own metadata. `progress` uses the two counters, so that it never falls."""

    id: str
    serial: int
    rewinds: int  # transactions that shortened a log, plus the versions by which metadata records have fallen
    versions: int = 0  # the sum of the metadata records' versions; not stored


class StreamStore:
    """The store of the node `node`. Methods raise `sqlite3.Error` or `OSError` when the disk fails.

    Damage raises `Corrupt`, or an error for which `fdn.consensus.storage.database.is_damage` holds.

    Attributes:
        NOUN: What messages call one log.
        WORK: What messages call the content of the logs.
        me: The name of this store's replicas, after `open`.
        trust: Whether `open` found that the store may lack acknowledged writes.
        is_time_confirmed: Whether a sweep may delete by its own time from a log that has other replicas.
    """

    NOUN = "stream"
    WORK = "events"
    FORMAT = FORMAT

    _db: sqlite3.Connection
    _batches: BatchTable
    _store_metadata: _StoreMetadata

    def __init__(self, path: Path, node: str) -> None:
        self.path = path
        self.me = ""
        self.trust = Trust.CURRENT
        self.is_time_confirmed = True
        self._node = node
        self._mark: ProgressMark | None = None
        self._logs: dict[str, LogRecord] = {}  # by uid
        self._tips: dict[str, int] = {}  # the index of each log's last batch, by uid
        self._future: dict[str, FutureBatches] = {}  # by uid
        self._unscrubbed: list[tuple[str, int]] = []  # uid and index

    @property
    def progress(self) -> tuple[int, int]:
        """A value that no transaction lowers, and that each stored metadata record or batch raises."""
        return self._store_metadata.versions + self._store_metadata.rewinds, sum(self._tips.values())

    def open(self, new_id: str) -> tuple[int, list[LogMetadata]]:
        """Open or create the file, and return the catalog's serial and metadata records.

        Raises:
            ConfigError: A newer version of fdn wrote the file.
        """
        is_new = not self.path.exists() or not self.path.stat().st_size
        # Only a new file gets `auto_vacuum`, which `shrink` relies on.
        db = self._db = self._connect(*_PRAGMAS, *["auto_vacuum=INCREMENTAL"] * is_new)
        self._batches = BatchTable(db)
        found = self._query_int("PRAGMA user_version")
        if found > self.FORMAT:
            text = f"{self.path} has format {found}; this fdn reads format {self.FORMAT}"
            raise ConfigError(text, hint="upgrade fdn")
        if not found:
            db.executescript(_SETUP)
        if not self._query_int("SELECT count(*) FROM facts"):
            with transaction(db):
                self._set_store_metadata(_StoreMetadata(new_id, 0, 0))
            self.checkpoint()  # the id outlives a damaged write-ahead log
        records = self._read_tables()
        self._mark = ProgressMark(self.path)
        self.trust = self._mark.check(self._store_metadata.id, self.progress)
        return self._store_metadata.serial, records

    def close(self) -> None:
        """Close the file, if it is open."""
        if self._mark is not None:
            with contextlib.suppress(OSError):
                self._mark.sync()
            self._mark.close()
        if hasattr(self, "_db"):
            self._db.close()

    def log_ends(self) -> dict[str, tuple[dict[int, int], int]]:
        """Return the index of each epoch's last batch and a committed index, for each log by uid."""
        return {uid: (self._ends(log), log.applied) for uid, log in self._logs.items()}

    def last_time(self) -> float:
        """Return the time of the newest batch that can be read, or 0."""
        times = [0.0]
        for uid in self._logs:
            with contextlib.suppress(Corrupt):  # the log's own reader reports it
                times.append(self._batches.header(*self._find(uid)).time)
        return max(times)

    def applied(self, uid: str) -> int:
        """Return the index up to which a log's changes are folded into its state."""
        return self._find(uid)[0].applied

    def base_index(self, uid: str) -> int:
        """Return the index up to which retention has removed a log's batches."""
        return self._find(uid)[0].base.index

    def write(self, writes: Sequence[StoreWrite]) -> None:
        """Apply all writes or none, with one sync."""
        mark, trusts = self._mark, []
        match writes:
            case [LogWrite(batches=[batch], truncates=False, base=None, state=None) as only] if batch.changes != FOLDED:
                self._write_log(only)  # one statement is a transaction
            case _:
                trusts = [write for write in writes if isinstance(write, Trust)]
                # A loss of trust is marked before the transaction, and a gain only after it.
                if mark is not None and trusts and max(trusts) > mark.trust:
                    mark.set_trust(max(trusts))
                with self._transaction():
                    for write in writes:
                        if isinstance(write, LogWrite):
                            self._write_log(write)
                        elif isinstance(write, LogMetadata):
                            self._write_metadata(write)
                        elif not isinstance(write, Trust):
                            self._set_store_metadata(replace(self._store_metadata, serial=write))
        if mark is not None:
            with contextlib.suppress(OSError):  # a mark that lags is never wrong
                mark.note(self.progress)
                if trusts:
                    mark.set_trust(trusts[-1])

    def load(self, uid: str) -> tuple[LogBatch, LogBatch, dict[str, bytes]]:
        """Return the headers of a log's base and last batch, and the state after that batch."""
        log, last = self._find(uid)
        state, tip = self._state(log), self._batches.header(log, last)
        apply_changes(state, self._changes(log, last)[0])
        if log.applied > last:  # `recover` has chosen a replica that was still being filled
            self._set_log(replace(log, applied=last))
        return log.base, tip, state

    def fetch(self, uid: str, after: int, applied: int = 0) -> tuple[LogBase | None, list[LogBatch]]:
        """Return the next batches for a follower whose state is at the index `applied`.

        The base comes too if retention has passed the index `after`, or if the follower needs changes that are folded.
        """
        log, last = self._find(uid)
        index = max(after, log.base.index)
        last = min(last, index + _READ_BATCHES_MAX)
        stored = self._read(log, index, last, math.inf)
        batches, by_index = [], {it.index: it for it in stored}
        previous = self._batches.header(log, min(index, last))
        for each in range(index + 1, (stored[-1].index if stored else last) + 1):
            # Compaction has removed the row of a batch without events, so rebuild it from the previous header.
            previous = by_index.get(each) or replace(previous, index=each, events=b"", changes=FOLDED)
            batches.append(previous)
        needs_base = after < log.base.index or max(index, applied) < min(log.compacted, previous.index)
        return LogBase(log.base, log.applied, self._state(log)) if needs_base else None, batches

    def read(self, uid: str, start: int, since: float, limit: int, commit: int) -> tuple[int, int, list[LogBatch]]:
        """Read committed batches from the sequence `start` and the time `since`, for about `limit` events.

        Returns:
            The first stored sequence, the first sequence in the range, and the batches.
        """
        log, last = self._find(uid, commit)
        before = self._batches.search(log, last, lambda it: it.last < start or it.time < since)
        start = max(start, before.last + 1)
        return log.base.last + 1, start, self._read(log, before.index, last, start + limit - 1)

    def fingerprint(self, uid: str, index: int) -> tuple[int, int, float] | None:
        """Return a batch's sequence, total size and time, or None if the log lacks it. Compaction makes the time 0."""
        log, last = self._find(uid)
        if not log.base.index <= index <= last:
            return None
        header = self._batches.header(log, index)
        return header.last, header.total_bytes, header.time if index > max(log.compacted, log.base.index) else 0.0

    def sweep(self, logs: Sequence[tuple[LogMetadata, int]], wall: float) -> list[tuple[LogBatch, float]]:
        """Fold state changes and apply retention, for each log up to a committed index.

        Returns:
            Each stream's base or partition's last folded batch, and the wall time of the log's next sweep.
        """
        with self._transaction():
            return [self._sweep(*log, wall) for log in logs]

    def scrub(self, restart: bool) -> bool:
        """Verify the next few megabytes of the store. Returns whether more is left."""
        if restart:
            # The index -1 means that the log's state is still to be verified, before its batches.
            self._unscrubbed = [(uid, -1) for uid in self._logs]
        budget = _SCRUB_READS * _READ_BYTES
        while self._unscrubbed and budget > 0:
            uid, after = self._unscrubbed.pop()
            log, last = self._find(uid)
            if after < 0:
                budget -= _PAGE_BYTES + sum(map(len, self._state(log).values()))
            if batches := self._read(log, max(after, log.base.index), last, math.inf):
                budget -= sum(len(it.events) + len(it.changes) + _READ_BYTES // _READ_BATCHES_MAX for it in batches)
                if batches[-1].index < last:
                    self._unscrubbed.append((uid, batches[-1].index))
        return bool(self._unscrubbed)

    def shrink(self) -> bool:
        """Sync the mark, and return some free pages to the file system. Returns whether more can be returned."""
        if self._mark is not None:
            self._mark.sync()
        spare = self._query_int("PRAGMA freelist_count") - _SPARE_PAGES - self._query_int("PRAGMA page_count") // 8
        if spare <= 0:
            return False
        # Moved pages pass through the write-ahead log, which must leave room for the node's other files.
        affordable = max(_SHRINK_PAGES_MIN, self._disk_free_bytes() // _PAGE_BYTES // 8)
        pages = min(spare + _SPARE_PAGES, affordable, _SHRINK_PAGES_MAX)
        self._db.executescript(f"PRAGMA incremental_vacuum({pages}); PRAGMA wal_checkpoint")
        return spare > pages

    def checkpoint(self) -> None:
        """Move the write-ahead log into the file, so that the next write reuses the log's space."""
        self._db.executescript("PRAGMA wal_checkpoint(RESTART)")

    def usage(self) -> tuple[int, int]:
        """Return the bytes in use, and the bytes that are free in the file and on its disk."""
        spare = self._query_int("PRAGMA freelist_count")
        used = self._query_int("PRAGMA page_count") - spare
        return used * _PAGE_BYTES, spare * _PAGE_BYTES + self._disk_free_bytes()

    def _disk_free_bytes(self) -> int:
        return device.current.free_bytes(self.path.parent)

    # -- opening

    def _connect(self, *pragmas: str) -> sqlite3.Connection:
        return open_database(self.path, *pragmas)

    def _read_tables(self) -> list[LogMetadata]:
        """Verify the small tables, and return the metadata records."""
        tables = checked_tables(self._db)
        facts = dict(tables.facts)
        id, serial, rewinds = checksums.decode_checked(facts["checked"], "the store's id")
        records = [checksums.decode_metadata(*it) for it in tables.streams]
        logs = [checksums.decode_log(*it) for it in tables.logs]
        self._store_metadata = _StoreMetadata(id, serial, rewinds, sum(metadata.version for metadata in records))
        self.me = f"{self._node}/{self._store_metadata.id}"
        if facts["id"] != self._store_metadata.id:
            raise Corrupt("the store's id fails its checksum")
        if not {(metadata.name, metadata.uid) for metadata in records if self.me in metadata.all_replicas} <= {
            (it.name, it.uid) for it in logs
        }:
            raise Corrupt("the log of a stream is missing")
        for log in logs:
            self._logs[log.uid] = log
            self._tips[log.uid] = self._batches.tip(log).index
        return records

    def _ends(self, log: LogRecord) -> dict[int, int]:
        """Return the index of each epoch's last batch, in rising order."""
        end = self._batches.tip(log)
        ends = {end.epoch: end.index}
        while end.epoch > log.base.epoch:
            end = self._batches.search(log, end.index, lambda it: it.epoch not in ends)
            ends[end.epoch] = end.index
        return dict(reversed(ends.items()))

    # -- writing

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[None]:
        before = self._store_metadata, self._logs.copy(), self._tips.copy()
        try:
            with transaction(self._db):
                yield
        except BaseException:
            self._store_metadata, self._logs, self._tips = before
            raise

    def _set_store_metadata(self, facts: _StoreMetadata) -> None:
        checked = checksums.encode_checked(facts.id, facts.serial, facts.rewinds)
        values = (facts.id, facts.serial, checked)
        self._db.execute("REPLACE INTO facts VALUES ('id', ?), ('serial', ?), ('checked', ?)", values)
        self._store_metadata = facts

    def _set_log(self, log: LogRecord) -> None:
        if log.compacted and not self._logs.get(log.uid, _NO_LOG).compacted:
            self._db.execute(f"PRAGMA user_version={FORMAT}")
        values = (log.slot, log.name, log.uid, checksums.encode_log(log), log.applied)
        self._db.execute("REPLACE INTO logs VALUES (?, ?, ?, ?, ?)", values)
        self._logs[log.uid] = log

    def _write_metadata(self, metadata: LogMetadata) -> None:
        """Store a metadata record, and create or remove this node's log accordingly."""
        # `uid` is empty if this node should hold no log under that name.
        db, uid = self._db, metadata.uid if self.me in metadata.all_replicas else ""
        former = db.execute("SELECT row FROM streams WHERE name = ?", (metadata.name,)).fetchone()
        was = LogMetadata(metadata.name)
        if former:
            was = checksums.decode_metadata(metadata.name, checked_metadata(former[0]))
        db.execute("REPLACE INTO streams VALUES (?, ?)", (metadata.name, checksums.encode_metadata(metadata)))
        self._store_metadata = replace(
            self._store_metadata, versions=self._store_metadata.versions + metadata.version - was.version
        )
        if metadata.version < was.version:
            self._note_rewind(was.version - metadata.version)
        if was.uid != uid and was.uid in self._logs:
            db.execute("DELETE FROM logs WHERE slot = ?", (self._clear(self._logs.pop(was.uid)).slot,))
            del self._tips[was.uid]
            self._future.pop(was.uid, None)
        if uid and uid not in self._logs:
            self._set_log(LogRecord(self._query_int("SELECT coalesce(max(slot), 0) + 1 FROM logs"), metadata.name, uid))
            self._tips[uid] = 0

    def _write_log(self, write: LogWrite) -> None:
        """Apply one `LogWrite`: its incident, its base or state, its truncation, and then its batches."""
        log, last = self._find(write.uid)
        if write.incident is not None:
            self._record_incident(write.incident, log, last)
        if log is _NO_LOG:
            return
        before, batches = log, write.batches
        if write.base is not None:
            log, last = replace(self._clear(log), base=write.base.header), write.base.header.index
        if (state := write.base or write.state) is not None:
            self._db.execute("DELETE FROM state WHERE slot = ?", (log.slot,))
            log = self._fold(replace(log, digest=0), state.applied, state.state)
        if write.truncates:
            self._batches.remove(log, batches[0].index - 1)
            self._note_rewind()
        if batches and batches[0].changes == FOLDED:
            log = replace(log, compacted=max(it.index for it in batches if it.changes == FOLDED))
        self._batches.put(log, batches)
        self._tips[write.uid] = batches[-1].index if batches else last
        if log is not before:
            self._set_log(log)

    def _clear(self, log: LogRecord) -> LogRecord:
        """Delete a log's batches and state, and return its empty record."""
        self._batches.remove(log)
        self._db.execute("DELETE FROM state WHERE slot = ?", (log.slot,))
        self._note_rewind()
        return LogRecord(log.slot, log.name, log.uid)

    def _note_rewind(self, count: int = 1) -> None:
        self._set_store_metadata(replace(self._store_metadata, rewinds=self._store_metadata.rewinds + count))

    def _fold(self, log: LogRecord, applied: int, changes: Mapping[str, bytes | None]) -> LogRecord:
        """Change the table `state`, and return the log with the new digest."""
        db, digest = self._db, log.digest
        for key, value in changes.items():
            place = (log.slot, key)
            # The digest is an XOR of the items' checksums, so this takes the old item out.
            digest ^= state_digest(db.execute("SELECT key, value FROM state WHERE slot = ? AND key = ?", place))
            if value is None:
                db.execute("DELETE FROM state WHERE slot = ? AND key = ?", place)
            else:
                db.execute("REPLACE INTO state VALUES (?, ?, ?)", (*place, value))
                digest ^= state_digest([(key, value)])
        return replace(log, applied=applied, digest=digest)

    def _sweep(self, metadata: LogMetadata, commit: int, wall: float) -> tuple[LogBatch, float]:
        """Fold, trim and compact one log. Return its new base, and the wall time of its next sweep."""
        log, last = self._find(metadata.uid, commit)
        table = self._batches
        # the metadata still lacks the gaps
        policy = metadata.policy.without_retention() if metadata.restoring else metadata.policy
        old, tip = log, table.header(log, last)
        keep_s = policy.keep or math.inf
        # Retention removes the batches up to this sequence number (-1: none), the total size `size`, or the time
        # `until`.
        sequence = max(metadata.purged or -1, metadata.before(tip.last, policy.events_max) if policy.events_max else -1)
        size = tip.total_bytes - (policy.bytes_max or math.inf)
        is_time_reliable = self.is_time_confirmed or len(metadata.copies) < 2
        # the leader has confirmed the time of the tip
        until = (wall if is_time_reliable else min(wall, tip.time)) - keep_s
        expired_index, expires_at = (
            self._expired_future_index(log, tip, wall, keep_s) if is_time_reliable else (0, math.inf)
        )
        base = table.search(
            log,
            tip.index,
            lambda it: it.time <= until or it.last <= sequence or it.total_bytes <= size or it.index <= expired_index,
        )
        due_at = table.header(log, base.index + 1).time + keep_s if base.index < tip.index else math.inf
        due_at = min(due_at, expires_at) if is_time_reliable else max(due_at, wall + _UNCONFIRMED_S)
        # One sweep removes a limited amount, and the next is then due at once.
        if base.total_bytes > (most := log.base.total_bytes + _REMOVE_BYTES_MAX):
            index = table.search(log, base.index, lambda it: it.total_bytes <= most).index
            base, due_at = table.header(log, index + 1), wall
        if tip.index > log.applied:
            changes, size = self._changes(log, tip.index)
            log = replace(self._fold(log, tip.index, changes), loose_bytes=log.loose_bytes + size)
        if base != log.base:
            table.remove(log, 0, base.index)
            log = replace(log, base=base)
        # Compact once the folded changes take more than half of `bytes_max`, down to a quarter.
        if 0 < policy.bytes_max < 2 * log.loose_bytes and log.applied == tip.index:
            log = table.compact(log, policy.bytes_max // 4)
            due_at = wall if policy.bytes_max < 2 * log.loose_bytes else due_at
        if log is not old:
            self._set_log(log)
        return base, due_at

    def _expired_future_index(self, log: LogRecord, tip: LogBatch, wall: float, keep_s: float) -> tuple[int, float]:
        """Return the last batch with a future time that has been here for `keep_s`, and when to check again."""
        if tip.time <= wall + _AHEAD_S or keep_s == math.inf:
            self._future.pop(log.uid, None)
            return 0, math.inf
        index, due_at = self._future.setdefault(log.uid, FutureBatches()).expired_index(tip.index, wall, keep_s)
        is_future = log.base.index < index <= tip.index and self._batches.header(log, index).time > wall
        # The index is 0 unless that batch's time is still in the future.
        return index * is_future, due_at

    # -- incidents

    def _record_incident(self, incident: Incident, log: LogRecord, last: int) -> None:
        """Write an incident's file, before the log changes. Discarded batches without content need none."""
        name = f"{self.NOUN} {incident.stream}"
        if incident.kind == "rolled_back":
            text = (
                f"most copies of {name} have gone back in time; it goes on from batch {incident.after}, "
                "and later acknowledged writes are lost"
            )
            write_incident(self.path, replace(incident, text=text))
            return
        summary, records = self._describe_discarded(log, incident.after, last)
        if summary:
            since, until = (utc_text(self._batches.header(log, it).time) for it in (incident.after + 1, last))
            span = f"from {since} to {until}" if incident.after >= log.base.index else f"up to {until}"
            text = f"{name} has gone on with another history, and this copy has put aside its writes {span}: {summary}"
            if not incident.is_exact:
                text += f"; the {self.NOUN} may still have the earlier ones"
            write_incident(self.path, replace(incident, text=text), records)

    def _describe_discarded(self, log: LogRecord, after: int, last: int) -> tuple[str, Iterable[Mapping[str, Any]]]:
        """Describe the batches after the index `after`, and return the records for the incident's file."""
        before, tip = self._batches.header(log, after), self._batches.header(log, last)
        found = []
        if tip.total_bytes > before.total_bytes:
            found.append(f"{counted(tip.last - before.last, 'event')} (sequence {before.last + 1} to {tip.last})")
        if after < log.base.index and log.base.total_bytes:
            found.append("perhaps events that retention had removed")
        keys = (key for it in self._batches.rows(log, after, last) for key in _decode_changes(it.changes or FOLDED))
        # Keys with `fdn.` are the stream's own bookkeeping. The other keys belong to consumer groups.
        if after < log.compacted or not all(key.startswith("fdn.") for key in keys):
            found.append("the progress of consumer groups")
        records = (
            {"sequence": it.sequence, "time": it.time, "subject": it.subject, "id": it.id, "body": bytes(it.body)}
            for batch in self._batches.rows(log, after, last, events=True)
            for it in events_of(batch)
        )
        return ", ".join(found), records

    # -- reading

    def _query_int(self, query: str) -> int:
        return int(self._db.execute(query).fetchone()[0])

    def _find(self, uid: str, index_max: float = math.inf) -> tuple[LogRecord, int]:
        """Return a log, and the index of its last batch up to `index_max`."""
        return self._logs.get(uid, _NO_LOG), int(min(self._tips.get(uid, 0), index_max))

    def _state(self, log: LogRecord) -> dict[str, bytes]:
        state = dict(self._db.execute("SELECT key, value FROM state WHERE slot = ?", (log.slot,)))
        if state_digest(state.items()) != log.digest:
            raise Corrupt(f"the state of stream {log.name} fails its checksum")
        return state

    def _changes(self, log: LogRecord, last: int) -> tuple[dict[str, bytes | None], int]:
        """Return the changes that are not folded, up to the index `last`, and the size that their batches take."""
        merged: dict[str, bytes | None] = {}
        size = 0
        for batch in self._batches.walk(log, log.applied, last, events=False):
            merged.update(_decode_changes(batch.changes or FOLDED))
            size += len(batch.changes) + ROW_BYTES
        return merged, size

    def _read(self, log: LogRecord, after: int, last: int, last_sequence: float) -> list[LogBatch]:
        batches, size = [], 0
        with contextlib.closing(self._batches.walk(log, after, last)) as walk:
            for batch in itertools.islice(walk, _READ_BATCHES_MAX):
                batches.append(batch)
                size += len(batch.events) + len(batch.changes)
                if size >= _READ_BYTES or batch.last >= last_sequence:
                    break
        return batches
