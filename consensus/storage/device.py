"""The three requests by which stores reach the disk. `fdn.testing` replaces `current` to simulate a disk's faults."""

import contextlib
import fcntl
import os
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import sqlite3  # a node without a store does not load it

__all__ = ("Device", "current")


class Device:
    """The machine's real disks."""

    def sync(self, descriptor: int) -> None:
        """Return when a file's content survives a power cut.

        On macOS, `fsync` stops at the drive's cache. `F_FULLFSYNC` empties it, on file systems that support that.
        """
        if (command := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
            with contextlib.suppress(OSError):
                fcntl.fcntl(descriptor, command)
                return
        os.fsync(descriptor)

    def connection_class(self, database: Path) -> "type[sqlite3.Connection] | None":
        """Return the class of the connections to a database, or None for the standard class."""
        return None

    def free_bytes(self, folder: Path) -> int:
        """Return the space that is left on the disk of a folder."""
        disk = os.statvfs(folder)
        return disk.f_bavail * disk.f_frsize


current = Device()
