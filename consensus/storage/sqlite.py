"""Raft storage on disk: log, term and vote in SQLite, with the mark file and the snapshot files beside it.

SQLite's write-ahead log, with `synchronous=FULL`, makes a transaction durable with one fsync. All writes that queued up
during the previous fsync share it. The *mark* records in a separate file how far the log has come; see
`fdn.consensus.storage.rollback_mark`. It costs a second fsync, so `keep_up` writes it a little later. Automatic
checkpoints are off, because one in the middle of a burst would stall the burst for its own fsyncs. `tidy` makes a
checkpoint when the node is idle, and `keep_up` when the write-ahead log exceeds `_WAL_PREALLOCATED_BYTES`.

Everything that is read is verified. Each entry carries a chained checksum, its *link*. The metadata, in the table
`facts`, has its own checksum, and the mark says how much must be there. If less is there, the *floor* records the lost
index and term, and keeps the node from voting until it has those entries again.

Every write that does more than append to the log raises `sequence`. So the pair of `sequence` and last index never
falls, and a start compares the database's pair with the mark's:

- The database has the higher `sequence`: the mark is merely late.
- `sequence` is equal, and the log reaches the mark's index: the link at that index must be the mark's.
- Otherwise the database has lost transactions, and the floor is raised.
"""

import contextlib
import errno
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import blake3
import msgspec

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration, encode
from fdn.consensus.raft.interface import Compact, Durable, Persist, Restore, StoreChunk
from fdn.consensus.raft.log import Log
from fdn.consensus.raft.messages import Entry, EntryKind, Snapshot
from fdn.consensus.storage.database import is_damage, is_mostly_free, open_database, rebuild
from fdn.consensus.storage.descriptors import is_descriptor_shortage
from fdn.consensus.storage.directory import LockedDirectory
from fdn.consensus.storage.errors import LogCorrupted, StorageError, StorageFailed, StorageForeign
from fdn.consensus.storage.hash_chain import START, link, snapshot_link
from fdn.consensus.storage.interface import OpenedStorage, Write
from fdn.consensus.storage.rollback_mark import Mark, MarkFile, checksum_of
from fdn.consensus.storage.snapshot_files import SnapshotFiles

__all__ = ("SqliteStorage",)

_FORMAT: Final = 1
_DATABASE: Final = "raft.sqlite"
_MARK: Final = "mark"
_PAGE_BYTES: Final = 1024  # a commit writes two pages at least, and most entries are small
# write-ahead log bytes of a commit besides its entries; rounded up, to stay within the preallocation
_COMMIT_BYTES: Final = 4 * _PAGE_BYTES
_WAL_PREALLOCATED_BYTES: Final = 2 << 20
_PREALLOCATE_AFTER_BYTES: Final = 64 << 10  # a node that hardly writes preallocates nothing
_WAL_BYTES_KEPT: Final = 64 << 20  # the size that the write-ahead log's file may keep after a checkpoint

_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)

_NO_FLOOR: Final = (LogIndex(0), Term(0))

_PRAGMAS: Final = (
    f"page_size={_PAGE_BYTES}",
    "wal_autocheckpoint=0",
    f"journal_size_limit={_WAL_BYTES_KEPT}",
    "temp_store=MEMORY",  # a temporary file would need a descriptor
)
_INSERT: Final = "INSERT INTO log VALUES (?, ?, ?, ?, ?)"
_INSERT_ROWS_MAX: Final = 32  # each number of rows is a statement that the connection caches
_SCHEMA: Final = (
    "CREATE TABLE facts (one INTEGER PRIMARY KEY CHECK (one = 1), packed BLOB NOT NULL, checksum BLOB NOT NULL)",
    "CREATE TABLE log (position INTEGER PRIMARY KEY, term INTEGER, kind INTEGER, data BLOB, link BLOB)",
)


class _RaftMetadata(msgspec.Struct, frozen=True):
    """All stored state except the log. It is one row, rewritten when a field changes or entries are replaced."""

    format: int
    node: str
    sequence: int  # counts the writes of this row; between two of them the log only grows
    term: Term
    voted_for: NodeId | None
    snapshot: Snapshot  # the snapshot to restart from
    base_link: bytes  # the hash chain's link at the snapshot's index
    floor: tuple[LogIndex, Term] = _NO_FLOOR


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(_RaftMetadata)


class SqliteStorage:
    """A `fdn.consensus.storage.interface.Storage` in SQLite, with checksums and a mark file.

    Args:
        path: A directory for this node alone. It is created if it is missing.
        node: The id of the node that owns the directory.
        initial_snapshot: The initial snapshot of a new member. All members of a new group get the same one, at index 0.
            A node that will be added gets an empty configuration.
        progress: Returns the last applied entry and the Unix milliseconds, for the mark. After a restore, they
            distinguish an acknowledged write from an uncommitted one. They cost no sync of their own.
    """

    def __init__(
        self,
        path: Path,
        node: NodeId,
        initial_snapshot: Snapshot,
        progress: Callable[[], tuple[tuple[int, int], int]] = lambda: ((0, 0), 0),
    ) -> None:
        self._progress = progress
        # When a mark last recorded a new end of the log, in Unix milliseconds; 0 if unknown.
        self._written_ms = 0
        self._path = path
        self._node = node
        self._initial_snapshot = initial_snapshot
        self._directory: LockedDirectory | None = None
        self._database: sqlite3.Connection | None = None
        self._mark: MarkFile | None = None
        self._files: SnapshotFiles
        # The metadata in force. It differs from `_stored_metadata` while a change of the floor awaits the next write.
        self._metadata: _RaftMetadata
        self._stored_metadata: _RaftMetadata  # the metadata as it is in the database
        self._last = Mark()  # the current end of the log
        # The value of `_last` at the last write of the mark file.
        self._marked = Mark()
        self._has_old_snapshots = False
        self._is_oversized = False  # the last compaction found the file far larger than the full log
        # The text of the first write error. Once it is set, `_usable` refuses all further writes.
        self._failure = ""
        self._is_preallocated = False
        self._wal_bytes = 0  # estimated bytes in the write-ahead log since the last checkpoint

    def open(self) -> OpenedStorage:
        """See `Storage.open`."""
        self._directory = LockedDirectory(self._path)
        try:
            return self._open(self._directory)
        except (OSError, sqlite3.Error, ValueError, TypeError) as error:
            self.close()
            if is_damage(error):
                raise LogCorrupted(f"{self._path / _DATABASE} is not a valid database: {error}") from error
            raise StorageFailed(f"{self._path} cannot be opened: {error}") from error
        except StorageError:
            self.close()
            raise

    def write(self, writes: Sequence[Write]) -> None:
        """See `Storage.write`."""
        database = self._usable()
        try:
            if len(writes) == 1 and self._append_one(database, writes[0]):
                return
            database.execute("BEGIN IMMEDIATE")
            metadata, last = self._metadata, self._last
            for write in writes:
                match write:
                    case StoreChunk():
                        self._files.store_chunk(write.offset, write.data)
                    case Persist():
                        metadata = msgspec.structs.replace(metadata, term=write.term, voted_for=write.voted_for)
                        metadata, last = self._append(database, metadata, last, write.entries)
                    case Compact(snapshot=snapshot):
                        self._is_oversized = is_mostly_free(database)
                        metadata = self._compact(database, metadata, snapshot)
                        self._has_old_snapshots = True
                    case Restore(snapshot=snapshot):
                        self._files.accept(snapshot)
                        database.execute("DELETE FROM log")
                        base = snapshot_link(snapshot)
                        metadata = msgspec.structs.replace(
                            metadata, term=write.term, voted_for=write.voted_for, snapshot=snapshot, base_link=base
                        )
                        last = msgspec.structs.replace(last, last_index=snapshot.index, link=base)
                        self._has_old_snapshots = True
            metadata = msgspec.structs.replace(metadata, floor=_floor(metadata, last.last_index))
            if metadata != self._stored_metadata:
                metadata = msgspec.structs.replace(metadata, sequence=metadata.sequence + 1)
                last = msgspec.structs.replace(last, sequence=metadata.sequence, term=metadata.term)
                self._write_metadata(database, metadata)
            database.execute("COMMIT")
            self._metadata = self._stored_metadata = metadata
            self._last = last
            self._wal_bytes += _COMMIT_BYTES + sum(
                len(e.data) for it in writes if isinstance(it, Persist) for e in it.entries
            )
        except (OSError, sqlite3.Error, LogCorrupted) as error:
            self._fail(error)

    def _append_one(self, database: sqlite3.Connection, write: Write) -> bool:
        """Write a single new entry in one statement, which is its own transaction. Returns False for other writes.

        This is a fast path of `write`, and must leave the same rows and the same `_last`. It cannot store metadata, so
        it declines a new term or vote, a floor, and an unstored change of `_metadata`.
        """
        metadata, last = self._stored_metadata, self._last
        if not (
            isinstance(write, Persist)
            and len(write.entries) == 1
            and (entry := write.entries[0]).index == last.last_index + 1
            and (write.term, write.voted_for, _NO_FLOOR) == (metadata.term, metadata.voted_for, metadata.floor)
            and self._metadata is metadata
        ):
            return False
        chained = link(last.link, entry)
        database.execute(_INSERT, (entry.index, entry.term, int(entry.kind), entry.data, chained))
        self._last = Mark(last.sequence, last.term, entry.index, chained)
        self._wal_bytes += _COMMIT_BYTES + len(entry.data)
        return True

    def keep_up(self) -> None:
        """See `Storage.keep_up`."""
        database = self._usable()
        try:
            self._write_mark()
            if self._has_old_snapshots:
                self._files.keep_only(self._metadata.snapshot)
                self._has_old_snapshots = False
            if self._is_oversized:
                rebuild(database)
                self._is_oversized = self._is_preallocated = False
                self._wal_bytes = 0
            if not self._is_preallocated and self._wal_bytes > _PREALLOCATE_AFTER_BYTES:
                self._preallocate_wal()
            if self._wal_bytes > _WAL_PREALLOCATED_BYTES:
                self._checkpoint(database)
        except (OSError, sqlite3.Error) as error:
            if not is_descriptor_shortage(error):  # without free descriptors, the work waits for the next call
                self._fail(error)

    def save_snapshot(
        self, index: LogIndex, term: Term, configuration: Configuration, chunks: Iterable[bytes]
    ) -> Snapshot:
        """See `Storage.save_snapshot`. A failed snapshot harms nothing, so the storage stays usable."""
        self._usable()
        try:
            return self._files.save(index, term, configuration, chunks)
        except OSError as error:
            raise StorageFailed(f"the snapshot of {index} cannot be written to {self._path}: {error}") from error

    def read_snapshot(self, snapshot: Snapshot) -> Iterator[bytes]:
        """See `Storage.read_snapshot`."""
        return self._files.read(snapshot)

    def read_chunk(self, snapshot: Snapshot, offset: int, length: int) -> bytes | None:
        """See `Storage.read_chunk`."""
        return self._files.read_chunk(snapshot, offset, length)

    def tidy(self) -> None:
        """See `Storage.tidy`."""
        database = self._usable()
        try:
            self._checkpoint(database)
        except sqlite3.Error as error:
            self._fail(error)

    def _preallocate_wal(self) -> None:
        """Preallocate the write-ahead log once. It is then overwritten in place, which syncs in half the time.

        SQLite stops reading the file at the first invalid frame, so it ignores the trailing zeros.
        """
        self._is_preallocated = True
        path = self._path / f"{_DATABASE}-wal"
        size = path.stat().st_size
        if size >= _WAL_PREALLOCATED_BYTES:
            return
        with path.open("r+b", buffering=0) as log:
            try:
                log.seek(size)
                # The write may be partial on a nearly full disk. Commits then extend the file.
                log.write(bytes(_WAL_PREALLOCATED_BYTES - size))
            except OSError as error:
                if error.errno not in _NO_SPACE:
                    raise

    def _checkpoint(self, database: sqlite3.Connection) -> None:
        """Move the write-ahead log into the database, and restart the write-ahead log from its beginning."""
        self._wal_bytes = 0
        database.execute("PRAGMA wal_checkpoint(RESTART)")

    def force_new_group(self, commands: Sequence[bytes] = ()) -> Configuration:
        """Make this the log of a new group, whose only member is this node. See `fdn.consensus.recovery`.

        Every entry in the log counts as committed from now on. Open the storage only for this call, and close it
        afterwards.

        Args:
            commands: The first commands of the new group. They are written in the same transaction.

        Returns:
            The configuration that was in force.

        Raises:
            StorageFailed: As for `write`.
        """
        database = self._usable()
        entries, last = self._read_log(database, self._metadata)
        before = Log(self._metadata.snapshot, entries).configuration
        term, index = Term(self._metadata.term + 1), LogIndex(last.last_index + 1)
        alone = Entry(index, term, EntryKind.CONFIGURATION, encode(Configuration((self._node,))))
        first = (Entry(LogIndex(at), term, EntryKind.COMMAND, it) for at, it in enumerate(commands, index + 1))
        # No other member is left to restore what the disk has lost, so do not wait for it.
        self._metadata = msgspec.structs.replace(self._metadata, floor=_NO_FLOOR)
        # The storage ignores the token, 0. None means no vote in the new term.
        self.write([Persist(0, term, None, (alone, *first))])
        return before

    def clear(self, term: Term, voted_for: NodeId) -> None:
        """Make this the empty log of a member that will be added, in one transaction.

        Raises:
            StorageFailed: As `write`.
        """
        self._metadata = msgspec.structs.replace(self._metadata, floor=_NO_FLOOR)
        # Restoring an empty snapshot at index 0 deletes the log. The storage ignores the token, 0.
        self.write([Restore(0, Snapshot(LogIndex(0), Term(0), digest=blake3.blake3().digest()), term, voted_for)])

    def close(self) -> None:
        """See `Storage.close`."""
        if self._database is not None:
            if not self._failure and self._mark is not None:
                with contextlib.suppress(OSError):  # a stale mark does no harm
                    self._write_mark()
            self._files.close()
            self._database.close()
        if self._mark is not None:
            self._mark.close()
        if self._directory is not None:
            self._directory.close()
        self._database = self._mark = self._directory = None

    # -- startup

    def _open(self, directory: LockedDirectory) -> OpenedStorage:
        self._files = SnapshotFiles(directory)
        self._mark = MarkFile(self._path / _MARK)
        is_new = not (self._path / _DATABASE).exists()
        mark = self._mark.read()
        # A `sequence` of 0 means that no mark was ever written.
        if is_new and mark.sequence:
            raise LogCorrupted(f"{self._path / _DATABASE} is missing, but existed before: {_describe_mark(mark)}")
        database = self._database = open_database(self._path / _DATABASE, *_PRAGMAS)
        row = None
        if database.execute("SELECT count(*) FROM sqlite_master WHERE name = 'facts'").fetchone()[0]:
            row = database.execute("SELECT packed, checksum FROM facts").fetchone()
        if row is None:
            if mark.sequence:
                raise LogCorrupted(f"{self._path / _DATABASE} is empty, but had data before: {_describe_mark(mark)}")
            self._initialize(database, directory)
            return OpenedStorage(Durable(self._initial_snapshot), is_new=True)
        self._metadata = self._stored_metadata = metadata = self._read_metadata(*row)
        entries, last = self._read_log(database, metadata)
        loss = self._check_against_mark(database, metadata, last, mark)
        self._last = self._marked = msgspec.structs.replace(last, sequence=self._metadata.sequence, term=metadata.term)
        snapshot = metadata.snapshot
        if snapshot.size:
            self._files.check_exists(snapshot)
        self._files.keep_only(snapshot)  # a crash may have left a snapshot that never became the current one
        with contextlib.suppress(sqlite3.OperationalError):  # a full disk can still be read
            self._checkpoint(database)  # otherwise new frames follow those from before a crash, and the file grows
        durable = Durable(snapshot, tuple(entries), metadata.term, metadata.voted_for, floor=self._metadata.floor)
        self._written_ms = mark.written_ms
        return OpenedStorage(durable, is_new=False, loss=loss, applied=mark.applied, written_ms=mark.written_ms)

    def _initialize(self, database: sqlite3.Connection, directory: LockedDirectory) -> None:
        """Create the schema, the first metadata and the first mark of a new storage."""
        # Sequence 1, term 0 and no vote. `START` is the first link of the hash chain.
        self._metadata = self._stored_metadata = metadata = _RaftMetadata(
            _FORMAT, self._node, 1, Term(0), None, self._initial_snapshot, START
        )
        database.execute("BEGIN IMMEDIATE")
        for statement in _SCHEMA:
            database.execute(statement)
        self._write_metadata(database, metadata)
        database.execute("COMMIT")
        self._last = Mark(1, Term(0), self._initial_snapshot.index, START)
        self._write_mark()
        directory.sync()

    def _read_metadata(self, packed: bytes, checksum: bytes) -> _RaftMetadata:
        if checksum_of(packed) != checksum:
            raise LogCorrupted(f"term, vote and snapshot in {self._path} do not match their checksum")
        try:
            version = msgspec.msgpack.decode(packed)["format"]
            if version != _FORMAT:
                raise StorageForeign(f"{self._path} has format {version}; this version knows {_FORMAT}")
            metadata = _decoder.decode(packed)
        except (msgspec.MsgspecError, KeyError, TypeError) as error:
            raise LogCorrupted(f"term, vote and snapshot in {self._path} cannot be read: {error}") from error
        if metadata.node != self._node:
            raise StorageForeign(
                f"{self._path} belongs to node {metadata.node}, this is {self._node}; give it a directory of its own"
            )
        return metadata

    def _read_log(self, database: sqlite3.Connection, metadata: _RaftMetadata) -> tuple[list[Entry], Mark]:
        entries: list[Entry] = []
        index, before = metadata.snapshot.index, metadata.base_link
        for position, term, kind, data, kept in database.execute(
            "SELECT position, term, kind, data, link FROM log ORDER BY position"
        ):
            index = LogIndex(index + 1)
            if position != index:
                raise LogCorrupted(f"the log in {self._path} has no entry {index}: the next is {position}")
            try:
                entry = Entry(index, Term(term), EntryKind(kind), data)
            except ValueError:
                raise LogCorrupted(f"entry {index} in {self._path} has the unknown kind {kind}") from None
            before = link(before, entry)
            if before != kept:
                raise LogCorrupted(f"entry {index} of term {term} in {self._path} does not match its checksum")
            entries.append(entry)
        return entries, Mark(metadata.sequence, metadata.term, index, before)

    def _check_against_mark(self, database: sqlite3.Connection, metadata: _RaftMetadata, last: Mark, mark: Mark) -> str:
        """Compare the database with the mark. If writes were lost, raise the floor, and return a description."""
        if metadata.sequence > mark.sequence:
            return ""  # a crash came before the next mark
        if metadata.sequence == mark.sequence and last.last_index >= mark.last_index:
            if self._link_at(database, metadata, mark.last_index) != mark.link:
                raise LogCorrupted(f"the log in {self._path} is not the one that was written: {_describe_mark(mark)}")
            return ""
        # The last transactions are lost. Later transactions must not reuse their sequence numbers.
        floor = (max(metadata.floor[0], mark.last_index), max(metadata.floor[1], mark.term))
        self._metadata = msgspec.structs.replace(metadata, sequence=mark.sequence, floor=floor)
        return f"the log ends at {last.last_index}, and had come to {mark.last_index} in term {mark.term}"

    # -- one transaction

    def _append(
        self, database: sqlite3.Connection, metadata: _RaftMetadata, last: Mark, entries: Sequence[Entry]
    ) -> tuple[_RaftMetadata, Mark]:
        if not entries:
            return metadata, last
        first = entries[0].index
        before = last.link
        # Replacing entries raises `sequence`, so that a restart does not take the changed log for damage.
        if first <= last.last_index:
            before = self._link_at(database, metadata, first - 1)
            database.execute("DELETE FROM log WHERE position >= ?", (first,))
            metadata = msgspec.structs.replace(metadata, sequence=metadata.sequence + 1)
        elif first != last.last_index + 1:
            raise LogCorrupted(f"entry {first} cannot follow {last.last_index}")
        # Not `executemany`, which gives up the interpreter lock for each row, and must then wait for it.
        for start in range(0, len(entries), _INSERT_ROWS_MAX):
            values: list[int | bytes] = []
            for entry in (rows := entries[start : start + _INSERT_ROWS_MAX]):
                before = link(before, entry)
                values += entry.index, entry.term, int(entry.kind), entry.data, before
            database.execute(_INSERT + ", (?, ?, ?, ?, ?)" * (len(rows) - 1), values)
        return metadata, msgspec.structs.replace(last, last_index=entries[-1].index, link=before)

    def _compact(self, database: sqlite3.Connection, metadata: _RaftMetadata, snapshot: Snapshot) -> _RaftMetadata:
        base = self._link_at(database, metadata, snapshot.index)
        database.execute("DELETE FROM log WHERE position <= ?", (snapshot.index,))
        return msgspec.structs.replace(metadata, snapshot=snapshot, base_link=base)

    def _link_at(self, database: sqlite3.Connection, metadata: _RaftMetadata, index: int) -> bytes:
        if index == metadata.snapshot.index:
            return metadata.base_link
        row = database.execute("SELECT link FROM log WHERE position = ?", (index,)).fetchone()
        if row is None:
            raise LogCorrupted(f"the log in {self._path} has no entry {index}")
        found: bytes = row[0]
        return found

    def _write_metadata(self, database: sqlite3.Connection, metadata: _RaftMetadata) -> None:
        packed = _encode(metadata)
        database.execute("INSERT OR REPLACE INTO facts VALUES (1, ?, ?)", (packed, checksum_of(packed)))

    def _write_mark(self) -> None:
        """Write and sync the mark, if the log has changed since the last mark."""
        assert self._mark is not None
        if self._marked != self._last:
            applied, now_ms = self._progress()
            if self._marked.link != self._last.link:
                self._written_ms = now_ms
            self._mark.write(msgspec.structs.replace(self._last, applied=applied, written_ms=self._written_ms))
            self._marked = self._last

    def _usable(self) -> sqlite3.Connection:
        if self._failure:
            raise StorageFailed(f"{self._path} failed before: {self._failure}; restart the node")
        if self._database is None:
            raise StorageFailed(f"{self._path} is not open")
        return self._database

    def _fail(self, error: Exception) -> None:
        self._failure = str(error)
        raise StorageFailed(f"writing to {self._path} failed: {error}") from error


def _floor(metadata: _RaftMetadata, last_index: LogIndex) -> tuple[LogIndex, Term]:
    """Return the floor to store. It is cleared once the log has regained its length, in a later term."""
    index, term = metadata.floor
    return _NO_FLOOR if last_index >= index and metadata.term > term else metadata.floor


def _describe_mark(mark: Mark) -> str:
    return f"the log at {mark.last_index} in term {mark.term}"
