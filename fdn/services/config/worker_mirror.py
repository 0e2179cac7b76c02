"""A section's values in shared memory, which worker processes read without a thread or a socket.

The layout is a change counter, the length and CRC-32 of the values, one byte for each path, and the values as
MessagePack. A worker sets a path's byte (its *mark*) when it reads that path.

Only the node writes values, and there is no lock. A reader that meets a half-written state sees a wrong checksum, and
keeps its snapshot until its next read.
"""

import mmap
import os
import struct
import sys
import tempfile
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import ConfigError

__all__ = ("WorkerMirror",)

_HEADER: Final = struct.Struct("QII")
_BYTES: Final = 4 * 2**20  # only written pages take memory
_SHARED_MEMORY: Final = "/dev/shm"  # the fallback without `memfd_create`; the file there has no name


class WorkerMirror:
    """The shared memory of one section. The node creates it; a spawned worker opens it by `address`.

    Attributes:
        address: The file's name and inode, for a spawned worker of the same user.
        counter: `counter[0]` changes with each write.

    Raises:
        OSError: The memory cannot be created, or its node has stopped.
    """

    def __init__(self, paths: Sequence[str], address: tuple[str, int] | None = None) -> None:
        self._marks = {path: _HEADER.size + index for index, path in enumerate(paths)}
        self._start = _HEADER.size + len(paths)
        if address is None:
            if sys.platform == "linux":  # no file holds the secrets, and none is left after a crash
                self._fd = _anonymous_file()
                name = f"/proc/{os.getpid()}/fd/{self._fd}"
            else:
                self._fd, name = tempfile.mkstemp(prefix="fdn-config-")
            os.ftruncate(self._fd, _BYTES)
            self._memory = mmap.mmap(self._fd, _BYTES)
            address = name, os.fstat(self._fd).st_ino
        else:
            if os.stat(address[0]).st_ino != address[1]:
                raise FileNotFoundError(address[0])
            with open(address[0], "r+b") as file:
                self._memory = mmap.mmap(file.fileno(), _BYTES)
        self.address = address
        self.counter = memoryview(self._memory)[:8].cast("Q")

    def write(self, values: Mapping[str, Any]) -> None:
        """Replace the values.

        Raises:
            ConfigError: The values are too large.
        """
        data = msgspec.msgpack.encode(values)
        if self._start + len(data) > _BYTES:
            raise ConfigError(f"a section has {len(data)} bytes of values; the limit is {_BYTES - self._start}")
        self._memory[self._start : self._start + len(data)] = data
        self._memory[8 : _HEADER.size] = struct.pack("II", len(data), zlib.crc32(data))
        self.counter[0] += 1

    def read(self) -> tuple[int, dict[str, Any]] | None:
        """Return the counter and the values, or None during a write."""
        counter, size, checksum = _HEADER.unpack_from(self._memory)
        data = self._memory[self._start : self._start + size]
        return (counter, msgspec.msgpack.decode(data)) if size and zlib.crc32(data) == checksum else None

    def mark(self, path: str) -> None:
        """Note that a worker has read a path."""
        if path in self._marks:
            self._memory[self._marks[path]] = 1

    def take_marks(self) -> list[str]:
        """Return the paths that workers have read, and make the workers report their next reads."""
        paths = [path for path, offset in self._marks.items() if self._memory[offset]]
        for path in paths:
            self._memory[self._marks[path]] = 0
        # a new counter makes each worker rebuild its snapshot, which tracks reads anew
        self.counter[0] += bool(paths)
        return paths

    def close(self) -> None:
        """Release the node's side. Workers keep the last values."""
        self.counter.release()
        self._memory.close()
        os.close(self._fd)
        if sys.platform != "linux":
            os.unlink(self.address[0])


def _anonymous_file() -> int:
    if hasattr(os, "memfd_create"):  # builds for an old C library, such as conda's, lack it
        return os.memfd_create("fdn-config")
    with tempfile.TemporaryFile(dir=_SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None) as file:
        return os.dup(file.fileno())
