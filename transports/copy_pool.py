"""A buffer pool for the copies of borrowed attachments; see `fdn.transports.buffer_ownership`.

The allocator returns large blocks to the kernel, and the page faults of a fresh block cost six times as much as the
copy.
"""

import sys
import threading
from typing import Final

from fdn.transports.parcel import Buffer

__all__ = ("CopyBuffer", "copy_of")

_POOLED_BYTES_MIN: Final = 256 * 1024  # the allocator reuses smaller blocks by itself
_POOL_BYTES_MAX: Final = 32 * 2**20  # for the whole process


class CopyBuffer(bytearray):
    """The memory of one copy, which is written again only when no view of it remains."""

    __slots__ = ()


_buffers: list[CopyBuffer] = []
_lock = threading.Lock()  # each node may have its own thread


def copy_of(part: Buffer) -> Buffer:
    """Return a read-only copy of an attachment."""
    size = len(part)
    # No thread waits for the lock, which a forked child may have inherited in the locked state.
    if not _POOLED_BYTES_MIN <= size <= _POOL_BYTES_MAX or not _lock.acquire(blocking=False):
        return bytes(part)
    try:
        view = memoryview(_free_buffer(size))[:size]
    finally:
        _lock.release()
    view[:] = part
    return view.toreadonly()


def _free_buffer(size: int) -> CopyBuffer:
    """Return an unreferenced pooled buffer that fits, or a new one, for which the oldest buffers are evicted."""
    for index, length in enumerate(map(len, _buffers)):
        if size <= length <= 2 * size and _references(_buffers, index) == _REFERENCES_FREE:
            return _buffers[index]
    while sum(map(len, _buffers)) + size > _POOL_BYTES_MAX:
        del _buffers[0]
    _buffers.append(CopyBuffer(size))
    return _buffers[-1]


def _references(buffers: list[CopyBuffer], index: int) -> int:
    return sys.getrefcount(buffers[index])


_REFERENCES_FREE: Final = _references([CopyBuffer()], 0)  # the reference count of a buffer that only its list refers to
