"""Versioned values in SQLite: a node's storage for quorum registers and CRDTs, which need no log.

The table `copies` holds the values, with their versions in the columns `high` and `low`. The table `facts` holds the
number of commits, which a *progress mark* in a separate file repeats, so that a rollback of the database shows.

The table `checks` holds a checksum for each value. Triggers remove a checksum whenever its value changes or is deleted.
"""

import contextlib
import sqlite3
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from fdn.consensus.storage.database import is_mostly_free, open_database, rebuild, transaction
from fdn.consensus.storage.errors import StorageFailed
from fdn.consensus.storage.rollback_mark import ProgressMark, Trust

__all__ = ("Copy", "CopyStorage", "Forget", "copy_crc")

_KEYED: Final = "PRIMARY KEY (space, key)) WITHOUT ROWID"
# The shared end of both triggers: delete the checksum of the affected value.
_UNCHECK: Final = "ON copies BEGIN DELETE FROM checks WHERE space = old.space AND key = old.key; END"
_SCHEMA: Final = (
    f"TABLE IF NOT EXISTS copies (space TEXT, key BLOB, high INTEGER, low INTEGER, value BLOB, {_KEYED}",
    f"TABLE IF NOT EXISTS checks (space TEXT, key BLOB, crc INTEGER, {_KEYED}",
    "TABLE IF NOT EXISTS facts (name TEXT PRIMARY KEY, value) WITHOUT ROWID",
    f"TRIGGER IF NOT EXISTS changed AFTER UPDATE {_UNCHECK}",
    f"TRIGGER IF NOT EXISTS removed AFTER DELETE {_UNCHECK}",
)
_PUT: Final = (
    "INSERT INTO copies VALUES (?, ?, ?, ?, ?) ON CONFLICT (space, key) DO UPDATE SET high = excluded.high, "
    "low = excluded.low, value = excluded.value WHERE (excluded.high, excluded.low) >= (high, low)"
)
_FORGET: Final = "DELETE FROM copies WHERE space = ? AND key = ? AND (high, low) <= (?, ?)"
_encode = msgspec.msgpack.Encoder().encode


class Copy(NamedTuple):
    """A value to store, unless the stored version is higher.

    Attributes:
        space: The namespace of the key.
        version: Two numbers up to 2**63 - 1, compared in this order.
    """

    space: str
    key: bytes
    version: tuple[int, int]
    value: bytes | None


class Forget(NamedTuple):
    """A key to remove, unless the stored version is higher."""

    space: str
    key: bytes
    version: tuple[int, int]


class CopyStorage:
    """A file of versioned values, for one thread at a time.

    Args:
        migrate: Gets the opened database, before its values are read.

    Attributes:
        trust: Whether `open` found that the file may lack writes. The owner's first write must store this fact.
        damaged: The number of values that `open` removed because they failed their checksums.
    """

    def __init__(self, path: Path, migrate: Callable[[sqlite3.Connection], None] = lambda database: None) -> None:
        self._path = path
        self._migrate = migrate
        self._database: sqlite3.Connection | None = None
        self._mark: ProgressMark | None = None
        self._commits = 0
        self.trust = Trust.CURRENT
        self.damaged = 0

    def open(self) -> list[Copy]:
        """Return all intact values.

        Raises:
            StorageFailed: The file cannot be read.
        """
        try:
            return self._open()
        except (OSError, sqlite3.Error, ValueError, TypeError) as error:
            self.close()
            raise StorageFailed(f"{self._path} cannot be read: {error}; move it away to begin without it") from error

    def write(self, writes: Sequence[Copy | Forget]) -> None:
        """Apply all writes in order, with one sync. The first call also resets the stored `trust`.

        Raises:
            StorageFailed: The writes may be stored or not.
        """
        database, mark = self._database, self._mark
        assert database is not None
        assert mark is not None
        try:
            with transaction(database):
                self._apply(database, writes)
            # A mark's progress is a pair, and this file needs only its first number.
            mark.note((self._commits, 0))
            # Every `Trust` but CURRENT is true. The owner's first write has stored the verdict, so the mark can drop
            # it.
            if mark.trust:
                mark.set_trust(Trust.CURRENT)
        except (OSError, sqlite3.Error) as error:
            raise StorageFailed(f"writing to {self._path} failed: {error}") from error

    def keep_up(self) -> None:
        """Sync the progress mark, which detects a rollback of this file."""
        if self._mark is not None:
            with contextlib.suppress(OSError):  # the next write reports the disk
                self._mark.sync()

    def tidy(self) -> None:
        """Do nothing: SQLite makes this file's checkpoints."""

    def close(self) -> None:
        """Close the files. Idempotent."""
        self.keep_up()
        for file in (self._database, self._mark):
            if file is not None:
                file.close()
        self._database = self._mark = None

    def _open(self) -> list[Copy]:
        database = self._database = open_database(self._path)
        mark = self._mark = ProgressMark(self._path)
        for statement in _SCHEMA:
            database.execute(f"CREATE {statement}")
        if is_mostly_free(database):
            rebuild(database)
        self._commits = int(dict(database.execute("SELECT * FROM facts")).get("commits", 0))
        # This database has no id, hence the empty string.
        self.trust = mark.check("", (self._commits, 0))
        self._migrate(database)
        checks = {(space, key): crc for space, key, crc in database.execute("SELECT * FROM checks")}
        rows = database.execute("SELECT * FROM copies")
        copies = [Copy(space, key, (high, low), value) for space, key, high, low, value in rows]
        intact = [it for it in copies if checks.get((it.space, it.key)) == copy_crc(it)]
        # A damaged key leaves both a value without a checksum, and a checksum without a value.
        self.damaged = max(len(copies), len(checks)) - len(intact)
        if self.damaged:
            mark.set_trust(trust := Trust.ROLLED_BACK)
            self.trust = trust
            with transaction(database):
                database.execute("DELETE FROM checks")
                database.execute("DELETE FROM copies")
                self._apply(database, intact)
        return intact

    def _apply(self, database: sqlite3.Connection, writes: Sequence[Copy | Forget]) -> None:
        for write in writes:
            if isinstance(write, Forget):
                database.execute(_FORGET, (write.space, write.key, *write.version))
            # `rowcount` is 0 if a higher version is stored, which keeps its own checksum.
            elif database.execute(_PUT, (write.space, write.key, *write.version, write.value)).rowcount:
                database.execute("REPLACE INTO checks VALUES (?, ?, ?)", (write.space, write.key, copy_crc(write)))
        self._commits += 1
        database.execute("REPLACE INTO facts VALUES ('commits', ?)", (self._commits,))


def copy_crc(copy: Copy) -> int:
    """Return the checksum of a value with its key and version."""
    return zlib.crc32(_encode(copy))
