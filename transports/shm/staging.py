"""Staging: a connection between two nodes of one host carries its large messages through shared memory.

The sender copies a message into the connection's staging area, and sends only its position. The receiver hands out
views of that memory, and flags the position when the last view is gone. A message that finds no free space travels as
frames.

The sender uses an area only after the receiver has mapped it and removed its name. So a sent message outlives its
sender, and the kernel frees the memory however both processes end. Wire format: `docs/spec/0002-members.md`, Detours.

Messages also travel as frames if /dev/shm is half full, a proxy is in between, or the receiver's limits are small.
"""

import asyncio
import contextlib
import ctypes
import fcntl
import mmap
import os
import re
import threading
from collections.abc import Iterator, Sequence
from typing import ClassVar, Final

import msgspec

from fdn.transports.buffer_ownership import RECEIVED_MEMORY
from fdn.transports.detours import STAGED, STAGING_OFFER, StagingBudget
from fdn.transports.parcel import Buffer
from fdn.transports.shm.file_locks import FOLDER, create, is_name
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
_MESSAGE_BLOCKS_MAX: Final = _BLOCKS // 3  # limits the time for which one copy blocks the loop to about 2 ms
# the period of the timer that frees unused pages
_IDLE_S: Final = 5.0

_encode = msgspec.msgpack.Encoder().encode
# after the one-byte mark, an offer holds (file name, dialled port), and a position (first block, frame sizes)
_offer = msgspec.msgpack.Decoder(tuple[str, int])
_position = msgspec.msgpack.Decoder(tuple[int, list[int]])


class StagingWriter:
    """The sender's side of one area.

    The area is a sparse file of `_BLOCKS` blocks. Each block after the header is in one of these states:

    1. Without pages. `_allocate_pages` backs it, and charges the node's `StagingBudget`.
    2. Backed and free. `stage` takes it, or `_free_pages` returns its pages and refunds the budget.
    3. Taken by a message. The receiver releases the message by setting the header's flag of its first block.
    4. Released. `_reclaim` clears the flag, and the message's blocks are free again.

    `try_reserve` takes no block. It only remembers a backed gap for the next `stage`.

    Args:
        port: The port that the connection dialled. A listener behind a proxy has another port, and declines.

    Attributes:
        is_staging: Whether the last message found free space.
        offer: The frame that announces the area to the receiver.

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
        # 1 marks a block in use; block 0, the header, always is
        self._taken = bytearray(_SET + bytes(_BLOCKS - 1))  # one byte per block
        self._backed = self._taken.copy()  # blocks that have pages; writing to another one could raise SIGBUS
        self._counts: dict[int, int] = {}  # blocks of each staged message, by its first block
        self._used_blocks = 0  # the end of the highest message since the last timer
        self._reserved = (-1, 0)  # the first block and the number of blocks that `try_reserve` found
        self._pid = os.getpid()
        self._timer: asyncio.TimerHandle | None = None
        self.is_staging = False
        self.offer = bytes((STAGING_OFFER,)) + _encode((self._name, port))

    @property
    def is_accepted(self) -> bool:
        """Whether the receiver has mapped the area."""
        return bool(self._memory[0])

    def try_reserve(self, size: int) -> bool:
        """Reserve blocks for the next `stage`: a batch frame and one attachment, `size` bytes together.

        Return success.
        """
        count = _blocks(size + 2 * _ALIGNMENT)
        first = self._find(count)
        self._reserved = (first, count) if first > 0 else (-1, 0)
        return first > 0

    def stage(self, frames: Sequence[Buffer], joined: bool = False) -> bytes | None:
        """Copy a message into the area. Return the frame that replaces it, or None if there is no free space.

        Args:
            joined: Whether `frames` are the fragments of one frame.
        """
        sizes = [sum(map(len, frames))] if joined else list(map(len, frames))
        count = _blocks(sum(sizes) + _ALIGNMENT * len(sizes))
        (first, reserved), self._reserved = self._reserved, (-1, 0)
        if count > reserved:
            first = self._find(count)
        else:  # a smaller gap would not fit the next equal message, and the area would outgrow the cache
            count = reserved
        self.is_staging = first > 0
        if first < 0:
            return None
        self._taken[first : first + count] = _SET * count
        self._counts[first] = count
        offset = first * _BLOCK_BYTES + _START
        for frame in frames:
            end = offset + len(frame)
            self._memory[offset:end] = frame
            # separate frames start at the next multiple of `_ALIGNMENT`
            offset = end if joined else end + -end % _ALIGNMENT
        self._used_blocks = max(self._used_blocks, first + count)
        self._budget.staged += 1
        return bytes((STAGED,)) + _encode((first, sizes))

    def close(self) -> None:
        """Release the area. Staged messages stay readable."""
        if self._pid != os.getpid():  # a forked child would erase its parent's messages
            return
        if self._timer is not None:
            self._timer.cancel()
        self._free_pages(0)
        # the budget never counted the header's block
        self._budget.bytes -= (self._backed.count(1) - 1) * _BLOCK_BYTES
        self._memory.close()
        release_segment(self._folder, self._fd, self._name)

    def _find(self, count: int) -> int:
        """Return the first of `count` free blocks that have pages, or -1."""
        # byte 0 is `is_accepted`
        if count > _MESSAGE_BLOCKS_MAX or not self._memory[0]:
            return -1
        self._reclaim()
        first = self._taken.find(bytes(count))  # the lowest blocks are the likeliest to be in the cache
        return first if first > 0 and self._allocate_pages(first, count) else -1

    def _reclaim(self) -> None:
        """Mark as free the blocks of each message that the receiver has flagged as released."""
        first = 0
        # the receiver sets the header's flag of a message's first block when it releases the message
        while (first := self._memory.find(_SET, first + 1, _BLOCKS)) > 0:
            self._memory[first] = 0
            count = self._counts.pop(first, 0)
            self._taken[first : first + count] = bytes(count)

    def _allocate_pages(self, first: int, count: int) -> bool:
        """Reserve pages for these blocks. The last half of the file system is left to programs that depend on it."""
        missing = self._backed.count(0, first, first + count) * _BLOCK_BYTES
        if not missing:
            return True
        if self._budget.bytes + missing > self._budget.bytes_max:
            return False
        try:
            space = os.fstatvfs(self._fd)
            if space.f_blocks and 2 * (space.f_bavail - missing // space.f_frsize) < space.f_blocks:  # 0: no limit
                return False
            os.posix_fallocate(self._fd, first * _BLOCK_BYTES, count * _BLOCK_BYTES)
        except OSError:
            return False
        self._backed[first : first + count] = _SET * count
        self._budget.bytes += missing
        self._timer = self._timer or self._loop.call_later(_IDLE_S, self._on_timer)
        return True

    def _on_timer(self) -> None:
        """Free the pages above the highest block that was used since the previous timer."""
        self._free_pages(self._used_blocks)
        self._used_blocks = 0
        self._timer = self._loop.call_later(_IDLE_S, self._on_timer) if self._backed.count(1) > 1 else None

    def _free_pages(self, start: int) -> None:
        """Return the pages of the free blocks to the kernel, from block `start` on."""
        self._reclaim()
        self._reserved = (-1, 0)
        for first, end in _gaps(self._taken, start):
            with contextlib.suppress(OSError):  # locked pages stay, and stay counted
                self._memory.madvise(mmap.MADV_REMOVE, first * _BLOCK_BYTES, (end - first) * _BLOCK_BYTES)
                self._budget.bytes -= self._backed.count(1, first, end) * _BLOCK_BYTES
                self._backed[first:end] = bytes(end - first)


def _blocks(size: int) -> int:
    """Return the number of blocks for a message of `size` bytes, which begins at the offset `_START`."""
    return -(-(_START + size) // _BLOCK_BYTES)


def _gaps(taken: bytearray, start: int) -> Iterator[tuple[int, int]]:
    """Return the first block and the end of each run of free blocks, from block `start` on."""
    return (gap.span() for gap in re.compile(b"\0+").finditer(bytes(taken), start))


class _BlockLease(msgspec.Struct, gc=False):
    """Releases the blocks of one message when it ends. `fdn.transports.leases.BufferLease` explains `gc=False`."""

    forks: ClassVar[int] = 0  # the number of forks of this process
    reader: "StagingReader"
    first: int
    forks_before: int

    def __del__(self) -> None:
        if self.forks_before == self.forks:  # otherwise a forked child may still read it
            self.reader.release(self.first)

    @classmethod
    def count_fork(cls) -> None:
        cls.forks += 1


class _StagedMessage(ctypes.Array):  # type: ignore[type-arg]
    """The whole area as a buffer of its own, which lives as long as any view of one message."""

    _type_ = ctypes.c_ubyte
    _length_ = _AREA_BYTES
    __hash__ = object.__hash__  # a view is hashable only if its owner is
    lease: _BlockLease


os.register_at_fork(before=_BlockLease.count_fork)
RECEIVED_MEMORY.add(_StagedMessage)


class StagingReader:
    """The receiver's side of one area. The mapping ends with this object and the last view.

    Args:
        fd: The area's file, which `close` closes.
    """

    _new_lock = staticmethod(threading.Lock)  # module globals may be gone at exit

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._pid = os.getpid()
        self._memory = mmap.mmap(fd, _AREA_BYTES)
        self._counts: dict[int, int] = {}  # blocks of each message in use, by its first block

    def read(self, frame: Buffer) -> list[memoryview]:
        """Return the frames of a staged message, as read-only views.

        Raises:
            ValueError: The frame names no free position inside the area.
        """
        first, sizes = _position.decode(frame[1:])
        offset = first * _BLOCK_BYTES + _START
        count = _blocks(sum(sizes) + _ALIGNMENT * len(sizes))
        if first < 1 or min(sizes) < 0 or first + count > _BLOCKS or first in self._counts:
            raise ValueError("a staged message outside its area, or in the place of another")
        self._counts[first] = count
        message = _StagedMessage.from_buffer(self._memory)
        message.lease = _BlockLease(self, first, _BlockLease.forks)
        area = memoryview(message).cast("B").toreadonly()
        frames = []
        for size in sizes:
            frames.append(area[offset : offset + size])
            offset += size + -size % _ALIGNMENT
        return frames

    def release(self, first: int) -> None:
        """Give a message's blocks back to the sender, or to the kernel after `close`. Any thread may call it."""
        count = self._counts.pop(first)
        # `close` has run
        if self._fd < 0:
            self._free_pages(first, first + count)
            return
        fence = self._new_lock()
        fence.acquire()
        fence.release()
        with fence:  # a release followed by an acquire orders all reads before the flag, on ARM too
            self._memory[first] = 1

    def close(self) -> None:
        """Read no further message. Kept views stay valid, and hold only their own pages."""
        fd, self._fd = self._fd, -1
        if self._counts and self._pid == os.getpid():
            with contextlib.suppress(OSError):  # a living sender holds a lock, may still write, and frees its own pages
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                taken = bytearray(_BLOCKS)
                for first, count in self._counts.copy().items():
                    taken[first : first + count] = _SET * count
                for gap in _gaps(taken, 1):
                    self._free_pages(*gap)
        os.close(fd)

    def _free_pages(self, first: int, end: int) -> None:
        try:
            self._memory.madvise(mmap.MADV_REMOVE, first * _BLOCK_BYTES, (end - first) * _BLOCK_BYTES)
        except OSError, AttributeError, TypeError:  # the pages are locked, or the interpreter has cleared its globals
            return


def accept_offer(frame: Buffer, port: int, folder: str = FOLDER) -> StagingReader | None:
    """Map the offered area and remove its name. Return None to decline: the sender then keeps sending frames.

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
            reader = StagingReader(fd)
            os.unlink(path)
            # this flag is the sender's `is_accepted`
            os.pwrite(fd, _SET, 0)
            stack.pop_all()
            return reader
    return None
