"""Staging: a connection between two nodes of one host carries its large messages through shared memory.

The sender copies a message into the connection's staging area, and sends only its position. The receiver hands out
views of that memory, and flags the position when the last view is gone. A message that finds no room travels as frames.

The sender uses an area only after the receiver has mapped it and removed its name. So a sent message outlives its
sender, and the kernel frees the memory however both processes end. Wire format: `docs/spec/0002-members.md`, Detours.
"""

import asyncio
import contextlib
import ctypes
import mmap
import os
import re
import threading
from collections.abc import Sequence
from typing import Final

import msgspec

from fdn.transports.detours import STAGED, STAGING_OFFER, StagingBudget
from fdn.transports.parcel import Buffer
from fdn.transports.shm.names import FOLDER, create, is_name
from fdn.transports.shm.segment import release_segment

__all__ = ("StagingReader", "StagingWriter", "accept_offer")

_BLOCK_BYTES: Final = 64 * 1024  # a multiple of every page size
_BLOCKS: Final = 1024
_AREA_BYTES: Final = _BLOCKS * _BLOCK_BYTES
# Block 0 is the header: one flag per block, then the file's name. Its own flag says that the receiver has mapped it.
_SET: Final = b"\1"
# A large buffer starts near a page boundary. AMD Zen 3 copies 13 times slower to a place just after that page offset.
_START: Final = 2048
_ALIGNMENT: Final = 64  # of each frame, for arrays and for fast copies
_MESSAGE_BYTES_MAX: Final = _AREA_BYTES // 3  # one copy holds the loop for about 2 ms
_IDLE_S: Final = 5.0

_encode = msgspec.msgpack.Encoder().encode
_offer = msgspec.msgpack.Decoder(tuple[str, int])
_position = msgspec.msgpack.Decoder(tuple[int, list[int]])


class StagingWriter:
    """The sender's side of one area.

    Args:
        port: The port that the connection dialled. A listener behind a proxy has another port, and declines.

    Attributes:
        is_staging: Whether the last message found room.
        offer: The frame that tells the receiver of the area.

    Raises:
        OSError: Shared memory is absent or full, or the process has too many open files.
    """

    def __init__(self, budget: StagingBudget, loop: asyncio.AbstractEventLoop, port: int, folder: str = FOLDER) -> None:
        self._budget = budget
        self._loop = loop
        self._folder = folder
        self._fd, self._name = create(folder)
        try:
            os.ftruncate(self._fd, _AREA_BYTES)
            os.posix_fallocate(self._fd, 0, _BLOCK_BYTES)
            self._memory = mmap.mmap(self._fd, _AREA_BYTES)
        except OSError:
            release_segment(folder, self._fd, self._name)
            raise
        self._memory[_BLOCKS : _BLOCKS + len(self._name)] = self._name.encode()
        self._taken = bytearray(_SET + bytes(_BLOCKS - 1))  # one byte per block
        self._backed = self._taken.copy()  # blocks that have pages; writing to another one could raise SIGBUS
        self._counts: dict[int, int] = {}  # blocks of each staged message, by its first block
        self._was_used = False
        self._timer: asyncio.TimerHandle | None = None
        self.is_staging = False
        self.offer = bytes((STAGING_OFFER,)) + _encode((self._name, port))

    def has_room(self, size: int) -> bool:
        """Whether the next `stage` takes a batch frame and one attachment, of `size` bytes together."""
        return self._find(size + 2 * _ALIGNMENT)[0] > 0

    def stage(self, frames: Sequence[Buffer], joined: bool = False) -> bytes | None:
        """Copy a message into the area. Return the frame that replaces it, or None if there is no room.

        Args:
            joined: Whether `frames` are the pieces of one frame.
        """
        sizes = [sum(map(len, frames))] if joined else list(map(len, frames))
        first, count = self._find(sum(sizes) + _ALIGNMENT * len(sizes))
        self.is_staging = first > 0
        if first < 0:
            return None
        self._taken[first : first + count] = _SET * count
        self._counts[first] = count
        offset = first * _BLOCK_BYTES + _START
        for frame in frames:
            end = offset + len(frame)
            self._memory[offset:end] = frame
            offset = end if joined else end + -end % _ALIGNMENT
        self._was_used = True
        self._budget.staged += 1
        return bytes((STAGED,)) + _encode((first, sizes))

    def close(self) -> None:
        """Give the area up. Staged messages stay readable."""
        if self._timer is not None:
            self._timer.cancel()
        self._free_pages()
        self._budget.bytes -= (self._backed.count(1) - 1) * _BLOCK_BYTES
        self._memory.close()
        release_segment(self._folder, self._fd, self._name)

    def _find(self, size: int) -> tuple[int, int]:
        """Return the first block and the number of blocks for `size` bytes; the block is -1 without room."""
        count = -(-(_START + size) // _BLOCK_BYTES)
        if size > _MESSAGE_BYTES_MAX or not self._memory[0]:
            return -1, count
        self._reclaim()
        first = self._taken.find(bytes(count))  # the lowest blocks are the likeliest to be in the cache
        return (first if first > 0 and self._back(first, count) else -1), count

    def _reclaim(self) -> None:
        first = 0
        while (first := self._memory.find(_SET, first + 1, _BLOCKS)) > 0:
            self._memory[first] = 0
            count = self._counts.pop(first, 0)
            self._taken[first : first + count] = bytes(count)

    def _back(self, first: int, count: int) -> bool:
        """Reserve pages for these blocks. The last half of the file system is left to programs that depend on it."""
        missing = self._backed.count(0, first, first + count) * _BLOCK_BYTES
        if not missing:
            return True
        if self._budget.bytes + missing > self._budget.bytes_max:
            return False
        try:
            space = os.fstatvfs(self._fd)
            if 2 * (space.f_bavail - missing // space.f_frsize) < space.f_blocks:
                return False
            os.posix_fallocate(self._fd, first * _BLOCK_BYTES, count * _BLOCK_BYTES)
        except OSError:
            return False
        self._backed[first : first + count] = _SET * count
        self._budget.bytes += missing
        self._timer = self._timer or self._loop.call_later(_IDLE_S, self._on_timer)
        return True

    def _on_timer(self) -> None:
        if not self._was_used:
            self._free_pages()
        self._was_used = False
        self._timer = self._loop.call_later(_IDLE_S, self._on_timer) if self._backed.count(1) > 1 else None

    def _free_pages(self) -> None:
        self._reclaim()
        for gap in re.finditer(b"\0+", bytes(self._taken)):
            first, end = gap.span()
            with contextlib.suppress(OSError):  # locked pages stay, and stay counted
                self._memory.madvise(mmap.MADV_REMOVE, first * _BLOCK_BYTES, (end - first) * _BLOCK_BYTES)
                self._budget.bytes -= self._backed.count(1, first, end) * _BLOCK_BYTES
                self._backed[first:end] = gap.group()


class _StagedMessage(ctypes.Array):  # type: ignore[type-arg]
    """The whole area as a buffer of its own, which lives as long as any view of one message."""

    _type_ = ctypes.c_ubyte
    _length_ = _AREA_BYTES
    new_lock = staticmethod(threading.Lock)  # module globals may be gone at exit
    forks = 0  # of this process
    forks_before: int
    first: int

    def __del__(self) -> None:
        if self.forks_before == self.forks:  # otherwise a forked child may still read it
            fence = self.new_lock()
            fence.acquire()
            fence.release()
            with fence:  # a release followed by an acquire orders all reads before the flag, on ARM too
                self[self.first] = 1

    @classmethod
    def count_fork(cls) -> None:
        cls.forks += 1


os.register_at_fork(before=_StagedMessage.count_fork)


class StagingReader:
    """The receiver's side of one area. The mapping ends with this object and the last view."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory

    def read(self, frame: Buffer) -> list[memoryview]:
        """Return the frames of a staged message, as read-only views.

        Raises:
            ValueError: The frame names no position inside the area.
        """
        first, sizes = _position.decode(frame[1:])
        offset = first * _BLOCK_BYTES + _START
        if first < 1 or min(sizes) < 0 or offset + sum(sizes) + _ALIGNMENT * len(sizes) > _AREA_BYTES:
            raise ValueError("a staged message outside its area")
        message = _StagedMessage.from_buffer(self._memory)
        message.first, message.forks_before = first, message.forks
        area = memoryview(message).cast("B").toreadonly()
        frames = []
        for size in sizes:
            frames.append(area[offset : offset + size])
            offset += size + -size % _ALIGNMENT
        return frames


def accept_offer(frame: Buffer, port: int, folder: str = FOLDER) -> StagingReader | None:
    """Map the offered area and remove its name. Return None to decline: the sender then keeps to frames.

    Raises:
        ValueError: The frame is no offer.
    """
    name, dialled_port = _offer.decode(frame[1:])
    if not is_name(name) or dialled_port != port:
        return None
    path = os.path.join(folder, name)
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK)
        stack.callback(os.close, fd)
        found = os.fstat(fd)
        is_ours = (found.st_uid, found.st_size) == (os.geteuid(), _AREA_BYTES)
        if is_ours and os.pread(fd, len(name), _BLOCKS) == name.encode():  # a shared array must not pass for an area
            memory = mmap.mmap(fd, _AREA_BYTES)
            os.unlink(path)
            memory[0] = 1
            return StagingReader(memory)
    return None
