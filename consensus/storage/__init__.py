"""Durable storage: everything that fdn keeps on a disk. No core imports this package; a driver runs it on a thread.

`files`, `database` and `mark` serve every store. `SqliteStorage` keeps a Raft log in a directory, `MemoryStorage` keeps
one in memory, and `CopyStorage` keeps values that need no log. These names load on first use, so that writing a file
does not import Raft.
"""

import importlib
from typing import TYPE_CHECKING

from fdn.consensus.storage.errors import (
    DirectoryLocked,
    LogCorrupted,
    StorageError,
    StorageFailed,
    StorageForeign,
)

__all__ = (
    "Copy",
    "CopyStorage",
    "DirectoryLocked",
    "Forget",
    "LogCorrupted",
    "MemoryStorage",
    "OpenedStorage",
    "SqliteStorage",
    "Storage",
    "StorageError",
    "StorageFailed",
    "StorageForeign",
    "Write",
)

if TYPE_CHECKING:
    from fdn.consensus.storage.interface import OpenedStorage, Storage, Write
    from fdn.consensus.storage.memory import MemoryStorage
    from fdn.consensus.storage.sqlite import SqliteStorage
    from fdn.consensus.storage.versioned_values import Copy, CopyStorage, Forget
else:
    _MODULES = {
        **dict.fromkeys(("Copy", "CopyStorage", "Forget"), "versioned_values"),
        **dict.fromkeys(("OpenedStorage", "Storage", "Write"), "interface"),
        "MemoryStorage": "memory",
        "SqliteStorage": "sqlite",
    }

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
