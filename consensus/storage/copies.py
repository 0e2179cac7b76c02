"""Versioned values in SQLite: what a node holds without a log, for registers and for data that converges."""

import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from fdn.consensus.storage.directory import make_private
from fdn.consensus.storage.errors import StorageFailed

__all__ = ("Copy", "CopyStorage", "Forget")

_PRAGMAS: Final = (
    "PRAGMA locking_mode=EXCLUSIVE",  # no shared-memory file, and nobody reads beside us
    "PRAGMA journal_mode=WAL",
    "PRAGMA synchronous=FULL",
)
_SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS copies (space TEXT, key BLOB, high INTEGER, low INTEGER, value BLOB, "
    "PRIMARY KEY (space, key)) WITHOUT ROWID"
)
_PUT: Final = (
    "INSERT INTO copies VALUES (?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET high = excluded.high, low = excluded.low, "
    "value = excluded.value WHERE (excluded.high, excluded.low) >= (high, low)"
)
_FORGET: Final = "DELETE FROM copies WHERE space = ? AND key = ? AND (high, low) <= (?, ?)"


class Copy(NamedTuple):
    """Hold this, unless what is held is later.

    Attributes:
        space: Whose keys these are; each has its own.
        key: See there.
        version: Two numbers up to 2**63 - 1, compared as they stand.
        value: See there.
    """

    space: str
    key: bytes
    version: tuple[int, int]
    value: bytes | None


class Forget(NamedTuple):
    """Hold nothing of a key, unless something later came."""

    space: str
    key: bytes
    version: tuple[int, int]


class CopyStorage:
    """A file of versioned values. A `fdn.consensus.storage` of its own: one caller at a time, on a thread that may
    wait.

    Args:
        path: The file; its directory is this node's alone.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._database: sqlite3.Connection | None = None

    def open(self) -> list[Copy]:
        """Everything that is held.

        Raises:
            StorageFailed: It cannot be read.
        """
        try:
            self._path.touch(0o600)  # SQLite gives its write-ahead log the same mode
            make_private(self._path, Path(f"{self._path}-wal"))
            # Used by one thread at a time, which need not be the one that opens it.
            self._database = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
            for pragma in _PRAGMAS:
                self._database.execute(pragma)
            self._database.execute(_SCHEMA)
            found = self._database.execute("SELECT * FROM copies")
            return [Copy(space, key, (high, low), value) for space, key, high, low, value in found]
        except (OSError, sqlite3.Error) as error:
            self.close()
            raise StorageFailed(f"{self._path} cannot be read: {error}; move it away to begin without it") from error

    def write(self, writes: Sequence[Copy | Forget]) -> None:
        """Carry them out in order, all at once; they are on the disk when it returns.

        Raises:
            StorageFailed: They may be there or not.
        """
        assert self._database is not None
        try:
            self._database.execute("BEGIN IMMEDIATE")
            for write in writes:
                if isinstance(write, Copy):
                    self._database.execute(_PUT, (write.space, write.key, *write.version, write.value))
                else:
                    self._database.execute(_FORGET, (write.space, write.key, *write.version))
            self._database.execute("COMMIT")
        except sqlite3.Error as error:
            raise StorageFailed(f"writing to {self._path} failed: {error}") from error

    def keep_up(self) -> None:
        """Nothing is left over from a write."""

    def tidy(self) -> None:
        """SQLite does it by itself."""

    def close(self) -> None:
        """Let go of it. Idempotent."""
        if self._database is not None:
            self._database.close()
            self._database = None
