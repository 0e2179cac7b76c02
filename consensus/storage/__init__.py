"""Where a Raft group's log lies: the one shell in this room. The core never imports it; a driver runs it on a thread.

`SqliteStorage` keeps log, term, vote and snapshots in a directory of its own; `MemoryStorage` keeps them nowhere, for
tests and for clusters that may forget. `CopyStorage` holds what needs no log.
"""

from fdn.consensus.storage.copies import Copy, CopyStorage, Forget
from fdn.consensus.storage.errors import (
    DirectoryLocked,
    LogCorrupted,
    StorageError,
    StorageFailed,
    StorageForeign,
)
from fdn.consensus.storage.interface import Opened, Storage, Write
from fdn.consensus.storage.memory import MemoryStorage
from fdn.consensus.storage.sqlite import SqliteStorage

__all__ = (
    "Copy",
    "CopyStorage",
    "DirectoryLocked",
    "Forget",
    "LogCorrupted",
    "MemoryStorage",
    "Opened",
    "SqliteStorage",
    "Storage",
    "StorageError",
    "StorageFailed",
    "StorageForeign",
    "Write",
)
