"""The storage of a held blob's bytes: an existing file, a temporary file, or memory.

A blob is *held* while this node serves it to others. Its *outline* has its id, its size and the digest of each chunk.

A file is read by `pread`, one chunk at a time, and never mapped. A mapped file that another program truncates kills its
reader (SIGBUS), and mapped pages count as memory of the process. Reads come from the page cache anyway. All functions
here block; they run on threads.
"""

import os
from collections.abc import Hashable, Iterator
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from fdn.errors import Conflict
from fdn.messages.blob_outline import BlobOutline, Buffer, OutlineHasher

__all__ = ("BlobContent", "FileContent", "MemoryContent", "Spool")

_HASH_BUFFER_BYTES: Final = 1024 * 1024
_CONSTANT: Final = "constant"  # the origin of content that no program can change


class BlobContent(Protocol):
    """The bytes of one blob.

    Attributes:
        memory: The bytes of memory that the content occupies.
        blocks: Whether reading may wait for a disk.
        origin: Equal for two contents of one blob if one cannot change without the other.
    """

    memory: int
    blocks: bool
    origin: Hashable

    def read(self, offset: int, length: int) -> Buffer:
        """Return exactly `length` bytes from `offset`.

        Raises:
            Conflict: The file has changed since the blob was created.
        """

    def close(self) -> None: ...


class MemoryContent:
    """Bytes, or any contiguous buffer. The caller promises not to change it."""

    blocks = False

    def __init__(self, data: Buffer) -> None:
        self._view = memoryview(data).cast("B").toreadonly()
        self.memory = self._view.nbytes
        self.origin: Hashable = _CONSTANT if type(self._view.obj) is bytes else object()

    def outline(self, chunk_bytes: int) -> BlobOutline:
        hasher = OutlineHasher(chunk_bytes)
        for offset in range(0, len(self._view), _HASH_BUFFER_BYTES):
            hasher.update(self._view[offset : offset + _HASH_BUFFER_BYTES])
        return hasher.finish()

    def read(self, offset: int, length: int) -> Buffer:
        return self._view[offset : offset + length]

    def close(self) -> None:
        self._view = memoryview(b"")  # a running reader has its own reference to the bytes


class FileContent:
    """An open file. A change shows in its size or modification time, or when a fetching node verifies it.

    Args:
        file: A file that is open for reading. It is closed with the content.
        name: The file's name in error messages.
    """

    memory = 0
    blocks = True

    def __init__(self, file: BinaryIO, name: str) -> None:
        self._file = file
        self._name = name
        self._stamp = self._current_stamp()
        stat = os.fstat(file.fileno())
        self.origin: Hashable = (stat.st_dev, stat.st_ino, self._stamp) if stat.st_nlink else _CONSTANT

    @classmethod
    def open(cls, path: str | os.PathLike[str]) -> "FileContent":
        """Open the regular file at `path`.

        Raises:
            OSError: The path is no regular file, or cannot be read.
        """
        name = os.fspath(path)
        if not Path(name).is_file():  # opening a pipe would wait for its writer
            raise FileNotFoundError(f"no regular file at {name!r}")
        return cls(Path(name).open("rb"), name)

    def outline(self, chunk_bytes: int) -> BlobOutline:
        """Hash the file, and return its outline.

        Raises:
            Conflict: The file changed while it was read.
        """
        hasher = OutlineHasher(chunk_bytes)
        for part in self._parts():
            hasher.update(part)
        self._check()
        return hasher.finish()

    def read(self, offset: int, length: int) -> Buffer:
        self._check()
        data = os.pread(self._file.fileno(), length, offset)
        while 0 < len(data) < length:  # a signal may cut a read short
            more = os.pread(self._file.fileno(), length - len(data), offset + len(data))
            if not more:
                break
            data += more
        if len(data) != length:
            raise self._changed()
        return data

    def close(self) -> None:
        self._file.close()

    def _parts(self) -> Iterator[memoryview]:
        buffer = memoryview(bytearray(_HASH_BUFFER_BYTES))
        offset = 0
        while count := os.preadv(self._file.fileno(), [buffer], offset):
            yield buffer[:count]
            offset += count

    def _current_stamp(self) -> tuple[int, int]:
        stat = os.fstat(self._file.fileno())
        return stat.st_size, stat.st_mtime_ns

    def _check(self) -> None:
        if self._current_stamp() != self._stamp:
            raise self._changed()

    def _changed(self) -> Conflict:
        return Conflict(
            f"{self._name} has changed since a blob was made of it",
            hint="a blob never changes: make a new one, and write new files beside the old",
        )


class Spool:
    """Writes and hashes a stream of buffers into an unnamed temporary file, which the system reclaims with the process.

    Args:
        folder: The folder of the file; empty for the system's folder for temporary files.
    """

    def __init__(self, folder: str, chunk_bytes: int) -> None:
        import tempfile  # imported late, because it would add archive and compression modules to a program's start

        # No `with` block: the file lives as long as the blob that is made of it.
        self._file = tempfile.TemporaryFile(dir=folder or None, prefix="fdn-blob-")  # noqa: SIM115
        self._hasher = OutlineHasher(chunk_bytes, self._file.write)

    def write(self, data: Buffer) -> None:
        """Append and hash a buffer.

        Raises:
            OSError: The disk is full.
            ValueError: The blob would have too many chunks.
        """
        self._hasher.update(data)

    def finish(self) -> tuple[FileContent, BlobOutline]:
        """Return the written bytes as content, and their outline."""
        self._file.flush()
        return FileContent(self._file, "a blob's temporary file"), self._hasher.finish()

    def close(self) -> None:
        self._file.close()
