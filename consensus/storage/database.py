"""The one way to open SQLite, and to tell a damaged file from a failing disk. Every statement works on SQLite 3.31."""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fdn.consensus.storage import device
from fdn.consensus.storage.descriptors import await_descriptors
from fdn.consensus.storage.files import make_private, private_opener, sync

__all__ = (
    "VERSION_MIN",
    "is_damage",
    "is_mostly_free",
    "open_database",
    "open_reader",
    "rebuild",
    "transaction",
)

VERSION_MIN: Final = (3, 31)
_DURABLE: Final = (
    "journal_mode=WAL",
    "synchronous=FULL",
    "fullfsync=ON",  # macOS
    "checkpoint_fullfsync=ON",
    "cell_size_check=ON",
)
_SPARE_BYTES: Final = 256 * 1024
_DAMAGE: Final = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CONSTRAINT)


def open_database(path: Path, *pragmas: str, has_readers: bool = False) -> sqlite3.Connection:
    """Open or create a private file whose commits survive a power cut. Any one thread at a time may use the result.

    Args:
        path: The file.
        *pragmas: Further settings, such as `page_size=1024`.
        has_readers: Whether this process may also use `open_reader`.

    Raises:
        OSError: The file cannot be created.
        sqlite3.Error: The file cannot be opened.
    """
    wal = Path(f"{path}-wal")
    await_descriptors()
    with contextlib.suppress(FileExistsError):
        open(path, "xb", opener=private_opener).close()  # SQLite gives its write-ahead log the same mode
    make_private(path, wal)
    # A killed process may have left commits that only the page cache holds. The owner will report them as synced.
    with contextlib.suppress(FileNotFoundError), wal.open("rb") as file:
        sync(file.fileno())
    database = _connect(path, has_readers)
    try:
        # Without readers, exclusive locking spares SQLite its shared-memory file.
        for pragma in (*["locking_mode=EXCLUSIVE"] * (not has_readers), *pragmas, *_DURABLE):
            database.execute(f"PRAGMA {pragma}")
    except BaseException:
        database.close()
        raise
    return database


def open_reader(path: Path) -> sqlite3.Connection:
    """Open a further connection to a file that is open with `has_readers`. Its reads wait for no write."""
    database = _connect(path, True)
    database.execute("PRAGMA query_only=ON")
    return database


def _connect(path: Path, has_readers: bool) -> sqlite3.Connection:
    # The VFS `unix-excl` locks other processes out, and keeps the index of the write-ahead log in this process.
    name = f"{path.absolute().as_uri()}?vfs=unix-excl" if has_readers else path
    kind = device.current.connection_class(path) or sqlite3.Connection
    database = sqlite3.connect(name, isolation_level=None, check_same_thread=False, factory=kind, uri=has_readers)
    database.text_factory = bytes.decode  # damaged text raises ValueError
    return database


@contextlib.contextmanager
def transaction(database: sqlite3.Connection) -> Iterator[None]:
    """Commit the block's statements with one sync, or none of them."""
    database.execute("BEGIN IMMEDIATE")
    try:
        yield
        database.execute("COMMIT")
    except BaseException:
        database.rollback()
        raise


def is_mostly_free(database: sqlite3.Connection) -> bool:
    """Return whether the file's free pages take clearly more space than its content."""
    free, pages, page_bytes = (
        int(database.execute(f"PRAGMA {name}").fetchone()[0]) for name in ("freelist_count", "page_count", "page_size")
    )
    return (2 * free - pages) * page_bytes > _SPARE_BYTES


def rebuild(database: sqlite3.Connection) -> None:
    """Vacuum a small database, which returns its free pages to the file system. A full disk leaves it as it is."""
    with contextlib.suppress(sqlite3.OperationalError):
        database.executescript("VACUUM; PRAGMA wal_checkpoint(TRUNCATE)")


def is_damage(error: BaseException) -> bool:
    """Return whether an error of reading or writing a database shows wrong content, and not a failing disk."""
    if isinstance(error, sqlite3.Error):
        code = getattr(error, "sqlite_errorcode", None)
        # The low byte of an extended result code is the primary code. Python's own errors have no code.
        return type(error) is sqlite3.DatabaseError if code is None else code & 0xFF in _DAMAGE
    return isinstance(error, ValueError | TypeError | LookupError | AttributeError | OverflowError)
