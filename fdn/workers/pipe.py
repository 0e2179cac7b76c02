"""Messages between two related processes: a Unix socket for small messages, and shared memory for large ones.

A message is a list of buffers. A large message lies in an anonymous file whose descriptor crosses the socket, so a
killed process leaves nothing behind. The file's first byte is 1 while the receiver uses it; afterwards the sender
reuses the file, which saves the kernel's work of allocating pages.
"""

import collections
import mmap
import os
import socket
import struct
import tempfile
import threading
import weakref
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from fdn.transports.leases import Leasable

__all__ = ("INLINE_BYTES_MAX", "PipeMessage", "WorkerPipe")

INLINE_BYTES_MAX: Final = 64 * 1024
_MAPPED_BYTES_MIN: Final = 1024 * 1024  # copying a smaller message is cheaper than mapping it
_MAPPINGS_MAX: Final = 64  # each mapping holds a descriptor; further messages are copied
# a spare is a shared file that the sender keeps for reuse
_SPARES_MAX: Final = 2
_SPARE_BYTES_MAX: Final = 65 * 1024 * 1024
_COPY_CHUNK_BYTES: Final = 1024 * 1024  # copied at a time, because a copy holds the GIL
_ALIGNMENT: Final = 64
_HEADER: Final = struct.Struct("=IB")  # the length of the data that follows, and its kind
# the kinds of frame: the message itself; the sizes of the buffers in an attached file; the message with the caller's
# descriptor
_INLINE, _SHARED, _WITH_DESCRIPTOR = range(3)


class PipeMessage(NamedTuple):
    """The buffers of a received message, and the descriptor that came with it, or -1."""

    buffers: Sequence[bytes | memoryview]
    descriptor: int = -1


class _Mapping(Leasable, mmap.mmap):
    """The mapping of a received file. When nothing refers to it any more, it marks the file as free for its sender."""

    forks = 0  # the number of forks of this process and its ancestors
    forks_before = -1

    def __del__(self) -> None:
        if self.forks_before == self.forks:  # after a fork, the parent or the child may still read the file
            self[0] = 0

    @classmethod
    def count_fork(cls) -> None:
        cls.forks += 1


os.register_at_fork(before=_Mapping.count_fork)


class _SharedFile(NamedTuple):
    """A shared-memory file that its sender keeps mapped for reuse, so that the next message causes no page faults."""

    file: int
    memory: mmap.mmap

    @classmethod
    def allocate(cls, size: int) -> "_SharedFile":
        if hasattr(os, "memfd_create"):
            file = os.memfd_create("fdn-worker")
        else:
            with tempfile.TemporaryFile() as temporary:
                file = os.dup(temporary.fileno())
        try:
            os.ftruncate(file, size)
            return cls(file, mmap.mmap(file, size))
        except BaseException:
            os.close(file)
            raise

    def close(self) -> None:
        self.memory.close()
        os.close(self.file)


_mappings: "weakref.WeakSet[_Mapping]" = weakref.WeakSet()


class WorkerPipe:
    """One end of a connection. Any thread may send; one thread at a time receives.

    Attributes:
        socket: The blocking socket. Its buffer holds a whole message, so a send to a waiting peer never blocks.
        is_ended: Whether the peer has closed its end.
        sending: The lock that each send holds.
    """

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(True)
        connected.set_inheritable(False)
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * INLINE_BYTES_MAX)
        self.socket = connected
        self.is_ended = False
        self._received = bytearray()
        # received descriptors in arrival order, until `_parse` reaches their frames
        self._descriptors: collections.deque[int] = collections.deque()
        self._spares: list[_SharedFile] = []
        self.sending = threading.RLock()

    def send(self, buffers: Sequence[bytes | memoryview], descriptor: int = -1) -> None:
        """Send a message. A message with a `descriptor` has one buffer.

        Raises:
            OSError: The peer is gone, or memory is exhausted.
        """
        with self.sending:
            if self.is_ended:
                raise BrokenPipeError
            if descriptor >= 0:
                self._write(_WITH_DESCRIPTOR, buffers[0], descriptor)
            elif len(buffers) == 1 and len(buffers[0]) <= INLINE_BYTES_MAX:
                self._write(_INLINE, buffers[0])
            else:
                self._send_shared(buffers)

    def receive(self, *, wait: bool = True) -> PipeMessage | None:
        """Return the next message. Return None at the end, or without `wait` if no whole message has arrived."""
        while (message := self._parse()) is None and not self.is_ended:
            try:
                flags = 0 if wait else socket.MSG_DONTWAIT
                # 64 bytes of control data hold 16 descriptors
                data, controls, _, _ = self.socket.recvmsg(INLINE_BYTES_MAX, socket.CMSG_SPACE(64), flags)
            except BlockingIOError:
                break
            except ConnectionError:
                data, controls = b"", []
            for _, _, packed in controls:
                for descriptor in memoryview(packed).cast("i"):
                    os.set_inheritable(descriptor, False)
                    self._descriptors.append(descriptor)
            self._received += data
            self.is_ended = not data
        return message

    @property
    def has_input(self) -> bool:
        """Whether bytes were read from the socket that `receive` has not returned."""
        return bool(self._received)

    def close(self) -> None:
        """Close the socket and the files. Idempotent."""
        with self.sending:
            self.is_ended = True
            self.socket.close()
            while self._spares:
                self._spares.pop().close()
            while self._descriptors:
                os.close(self._descriptors.pop())

    def _write(self, kind: int, data: bytes | memoryview, descriptor: int = -1) -> None:
        frame = _HEADER.pack(len(data), kind) + data
        sent = socket.send_fds(self.socket, [frame], [descriptor]) if descriptor >= 0 else 0
        if sent < len(frame):
            self.socket.sendall(frame[sent:])

    def _send_shared(self, buffers: Sequence[bytes | memoryview]) -> None:
        """Copy the buffers into a free shared-memory file, and send its descriptor with their sizes."""
        sizes = [len(each) for each in buffers]
        ranges = list(_buffer_ranges(sizes))
        size = ranges[-1][1]
        # the first byte is 0 once the receiver has released the file
        spare = next((it for it in self._spares if len(it.memory) >= size and not it.memory[0]), None)
        is_new = spare is None
        if spare is None:
            spare = _SharedFile.allocate(size)
        else:
            self._spares.remove(spare)
        try:
            spare.memory[0] = 1
            for buffer, (start, end) in zip(buffers, ranges, strict=True):
                view = memoryview(buffer)
                for at in range(0, end - start, _COPY_CHUNK_BYTES):
                    chunk = view[at : at + _COPY_CHUNK_BYTES]
                    # The kernel allocates pages faster for a write than for page faults.
                    if not is_new or os.pwrite(spare.file, chunk, start + at) < len(chunk):
                        spare.memory[start + at : start + at + len(chunk)] = chunk
            self._write(_SHARED, struct.pack(f"={len(sizes)}Q", *sizes), spare.file)
        finally:
            if size > _SPARE_BYTES_MAX:
                spare.close()
            else:
                self._spares.append(spare)
            if len(self._spares) > _SPARES_MAX:
                self._spares.pop(0).close()

    def _parse(self) -> PipeMessage | None:
        if len(self._received) < _HEADER.size:
            return None
        size, kind = _HEADER.unpack_from(self._received)
        if len(self._received) < (end := _HEADER.size + size):
            return None
        data = bytes(self._received[_HEADER.size : end])
        del self._received[:end]
        if kind == _INLINE:
            return PipeMessage([data])
        if not self._descriptors:
            raise OSError("a message lost its shared memory, because this process has too many open files")
        descriptor = self._descriptors.popleft()
        if kind == _WITH_DESCRIPTOR:
            return PipeMessage([data], descriptor)
        try:
            return PipeMessage(_read_shared(descriptor, memoryview(data).cast("Q").tolist()))
        finally:
            os.close(descriptor)


def _buffer_ranges(sizes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the aligned start and the end of each buffer in a shared file. The first block holds the in-use flag."""
    start = _ALIGNMENT
    for size in sizes:
        yield start, start + size
        # round up to a multiple of `_ALIGNMENT`
        start += size + -size % _ALIGNMENT


def _read_shared(file: int, sizes: Sequence[int]) -> list[memoryview]:
    """Return the buffers of a shared file: views into its mapping if they are large, and otherwise copies."""
    ranges = list(_buffer_ranges(sizes))
    mapping = _Mapping(file, ranges[-1][1])
    mapping.forks_before = mapping.forks
    if sum(sizes) < _MAPPED_BYTES_MIN or len(_mappings) >= _MAPPINGS_MAX:
        view = memoryview(mapping)
        return [memoryview(bytearray(view[start:end])) for start, end in ranges]
    _mappings.add(mapping)
    view = mapping.view()  # its lease keeps the garbage collector from finalizing the mapping before the last view
    return [view[start:end] for start, end in ranges]
