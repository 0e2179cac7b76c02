"""The one way to write a durable file: private, fully synced, replaced as a whole, with a checksum if it is JSON."""

import contextlib
import os
import re
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from fdn.consensus.storage import device

__all__ = ("make_private", "private_opener", "replace_file", "sync", "sync_folder", "verified", "with_checksum")

_CHECKSUM: Final = re.compile(rb',"checksum":"(.{8})"}\Z', re.DOTALL)


def sync(descriptor: int) -> None:
    """Return when a file's content survives a power cut."""
    device.current.sync(descriptor)


def sync_folder(folder: Path, opener: Callable[[Path, int], int] | None = None) -> None:
    """Return when the names in a folder survive a power cut."""
    descriptor = (opener or os.open)(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


def private_opener(path: str, flags: int) -> int:
    """An `opener` for `open`: a new file is readable by this user alone."""
    return os.open(path, flags, 0o600)


def make_private(*paths: Path) -> None:
    """Remove the permissions of the group and of others, where the file system and the owner allow it."""
    for path in paths:
        with contextlib.suppress(OSError):
            if (mode := path.stat().st_mode) & 0o077:
                path.chmod(mode & 0o700)


def replace_file(file: Path, content: bytes) -> None:
    """Write a file that only this user can read. A crash leaves the old content or the new one.

    Raises:
        OSError: The file cannot be written.
    """
    fresh = file.with_suffix(".new")
    fresh.unlink(missing_ok=True)
    with open(fresh, "xb", opener=private_opener) as stream:
        stream.write(content)
        stream.flush()
        sync(stream.fileno())
    os.replace(fresh, file)
    sync_folder(file.parent)


def with_checksum(content: bytes) -> bytes:
    """Add the last member `checksum` to an encoded JSON object that is not empty."""
    return b'%s,"checksum":"%08x"}' % (content[:-1], zlib.crc32(content))


def verified(content: bytes) -> bytes:
    """Return an encoded JSON object without its checksum. An object without a checksum passes.

    Raises:
        ValueError: The checksum differs.
    """
    if (found := _CHECKSUM.search(content[-32:])) is None:
        return content
    plain = content[: -len(found[0])] + b"}"
    if found[1] != b"%08x" % zlib.crc32(plain):
        raise ValueError("the content fails its checksum")
    return plain
