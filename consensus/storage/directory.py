"""A storage directory that is locked while in use, and synced when its entries change."""

import contextlib
import fcntl
import os
from pathlib import Path

from fdn.consensus.storage.descriptors import await_descriptors, open_with_retry
from fdn.consensus.storage.errors import DirectoryLocked, StorageFailed
from fdn.consensus.storage.files import make_private, sync_folder

__all__ = ("LockedDirectory",)


class LockedDirectory:
    """A directory that only this process uses. The lock is released when the process ends, even by a crash.

    Args:
        path: The directory. It is created, with its parents, if it is missing.

    Raises:
        DirectoryLocked: Another process holds the lock. The message names its pid.
        StorageFailed: The directory cannot be created or opened.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor = -1
        try:
            await_descriptors()
            path.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._descriptor = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StorageFailed(f"{path} cannot be used: {error.strerror}; give a directory of this node") from error
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(self._descriptor, 32, 0).decode("ascii", "replace").strip() or "unknown"
            self.close()
            raise DirectoryLocked(
                f"{path} is used by another process (pid {holder}); stop it, or give each node a directory of its own"
            ) from error
        make_private(path, *path.iterdir())
        os.ftruncate(self._descriptor, 0)
        with contextlib.suppress(OSError):  # on a full disk; the pid only improves a message
            os.pwrite(self._descriptor, b"%d\n" % os.getpid(), 0)

    def sync(self) -> None:
        """Sync the directory, so that created, renamed and removed files survive a power cut.

        Raises:
            OSError: The sync failed.
        """
        sync_folder(self.path, open_with_retry)

    def close(self) -> None:
        """Unlock. Idempotent."""
        if self._descriptor >= 0:
            with contextlib.suppress(OSError):
                os.close(self._descriptor)
            self._descriptor = -1
