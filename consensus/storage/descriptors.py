"""Retries for file descriptor exhaustion. It is transient and no disk failure, so a store's thread waits it out."""

import errno
import os
import time
from typing import Final

__all__ = ("await_descriptors", "is_descriptor_shortage", "open_with_retry")

_RETRY_INTERVAL_S: Final = 0.1
_TRIES_MAX: Final = 3000
_NEEDED: Final = 6  # descriptors for a database, its write-ahead log, its mark and its folder


def is_descriptor_shortage(error: BaseException) -> bool:
    """Return whether an error says that the process or the system has too many open files."""
    return isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE)


def open_with_retry(path: "str | os.PathLike[str]", flags: int) -> int:
    """Open a private file, and retry for up to five minutes while no descriptor is free. An `opener` for `open`."""
    for _ in range(_TRIES_MAX):
        try:
            return os.open(path, flags, 0o600)
        except OSError as error:
            if not is_descriptor_shortage(error):
                raise
        time.sleep(_RETRY_INTERVAL_S)
    return os.open(path, flags, 0o600)


def await_descriptors() -> None:
    """Block until a store can open its files."""
    held: list[int] = []
    try:
        for _ in range(_NEEDED):
            held.append(open_with_retry(os.devnull, os.O_RDONLY))  # noqa: PERF401  # a failure must close the others
    finally:
        for descriptor in held:
            os.close(descriptor)
