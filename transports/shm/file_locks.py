"""Names and locks of files in shared memory: creating, opening, and removing unused files.

A name is `fdn-` and 128 random bits, so it cannot be guessed. The file's mode keeps other users out. Every process that
uses a file holds a shared lock on it (`flock`), which the system drops however the process ends. So a file that can be
locked exclusively is unused, and any process may remove it. There is no expiry: a paused process keeps its files.
"""

import errno
import fcntl
import os
import re
import stat
import time
from typing import Final

__all__ = ("FOLDER", "create", "is_cooling_down", "is_name", "new_name", "open_shared", "remove_unused", "sweep")

FOLDER: Final = "/dev/shm"  # Linux; other systems have none, and share no memory
_PREFIX: Final = "fdn-"
_NAME: Final = re.compile(r"fdn-[0-9a-f]{32}")
_TRIES: Final = 8
_SWEPT_MAX: Final = 4096  # files checked in one sweep
_FEW_FILES: Final = 64
_COOLDOWN_S: Final = 0.2  # the cooldown after a long sweep, for each file in use
_cooldown_until: dict[str, float] = {}  # the end of the cooldown, by folder


def is_name(name: str) -> bool:
    """Return whether `create` could have made this name. No other name is opened, whichever peer sends it."""
    return _NAME.fullmatch(name) is not None


def new_name() -> str:
    """Return a new random name."""
    return f"{_PREFIX}{os.urandom(16).hex()}"


def create(folder: str, wanted: str = "") -> tuple[int, str]:
    """Create an empty file of mode 0600, with a shared lock.

    Return its descriptor and name, which is `wanted` if given.

    Raises:
        OSError: There is no such folder, or it cannot be written.
    """
    for _ in range(_TRIES):
        name = wanted or new_name()
        path = os.path.join(folder, name)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if os.fstat(fd).st_nlink:
                return fd, name
        except BlockingIOError:
            pass  # a sweep ran between creating and locking, and treats the file as unused
        except BaseException:
            os.close(fd)
            raise
        os.close(fd)
    raise OSError(errno.EAGAIN, "new files are swept away before they can be locked", folder)


def open_shared(folder: str, name: str) -> int:
    """Open another process's file for reading, and take a shared lock on it. Return the descriptor.

    Raises:
        OSError: The file is missing, is being removed as unused, or is not a regular file of this user.
        ValueError: `name` is not a name that `create` makes.
    """
    if not is_name(name):
        raise ValueError(f"{name[:64]!r} is not the name of a file in shared memory")
    fd = os.open(os.path.join(folder, name), os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode) or found.st_uid != os.geteuid():
            raise PermissionError(errno.EACCES, "it is not a regular file of this user", name)
        # The process that sent the name holds a lock. A file without a lock is about to be removed.
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BaseException:
        os.close(fd)
        raise
    return fd


def remove_unused(folder: str, name: str, fd: int) -> bool:
    """Remove the file if only `fd` uses it. Return whether it was unused.

    On True, `fd` holds an exclusive lock. On False, it holds no lock any more. Of several processes that release the
    file at the same time, at least one removes it. The kernel drops the shared lock before it tries the exclusive one.
    """
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    try:
        os.unlink(os.path.join(folder, name))
    except FileNotFoundError:
        pass  # a sweep was faster
    return True


def sweep(folder: str) -> int:
    """Remove fdn's files that no process uses, which killed processes leave behind. Return their number.

    Each node of a machine has a file, and each node's sweep opens all of them. So a long sweep starts a cooldown,
    during which this function does nothing.
    """
    removed = checked = 0
    if is_cooling_down(folder):
        return 0
    try:
        entries = os.scandir(folder)
    except OSError:
        return 0
    with entries:
        for entry in entries:
            if not is_name(entry.name):
                continue
            checked += 1
            if checked > _SWEPT_MAX:
                break
            removed += _sweep_one(folder, entry.name)
    if checked - removed > _FEW_FILES:
        _cooldown_until[folder] = time.monotonic() + _COOLDOWN_S * (checked - removed)
    return removed


def is_cooling_down(folder: str) -> bool:
    """Return whether `sweep` would do nothing, because this process has just finished a long sweep."""
    return time.monotonic() < _cooldown_until.get(folder, 0.0)


def _sweep_one(folder: str, name: str) -> bool:
    path = os.path.join(folder, name)
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return False  # gone, or another user's
    try:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            return False
        return remove_unused(folder, name, fd)
    except OSError:
        return False
    finally:
        os.close(fd)
