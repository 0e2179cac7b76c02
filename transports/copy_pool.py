"""A buffer pool for the copies of borrowed attachments; see `fdn.transports.buffer_ownership`.

The allocator returns large blocks to the kernel, and the page faults of a fresh block cost six times as much as the
copy.
"""

import threading
from typing import Final

from fdn.transports.leases import Leasable
from fdn.transports.parcel import Buffer

__all__ = ("CopyBuffer", "copy_of")

_POOLED_BYTES_MIN: Final = 256 * 1024  # the allocator reuses smaller blocks by itself
_POOL_BYTES_MAX: Final = 32 * 2**20  # for the whole process


class CopyBuffer(Leasable, bytearray):
    """The memory of one copy, which is written again only when no view of it remains."""


_buffers: list[CopyBuffer] = []
_lock = threading.Lock()  # each node may have its own thread


def copy_of(part: Buffer) -> Buffer:
    """Return a read-only copy of an attachment."""
    size = len(part)
    # No thread waits for the lock, which a forked child may have inherited in the locked state.
    if not _POOLED_BYTES_MIN <= size <= _POOL_BYTES_MAX or not _lock.acquire(blocking=False):
        return bytes(part)
    try:
        view = _free_buffer(size).view()[:size]
    finally:
        _lock.release()
    view[:] = part
    return view.toreadonly()


def _free_buffer(size: int) -> CopyBuffer:
    """Return an unused pooled buffer that fits, or a new one, for which the oldest buffers are evicted."""
    for buffer in _buffers:
        if size <= len(buffer) <= 2 * size and not buffer.is_leased:
            return buffer
    while sum(map(len, _buffers)) + size > _POOL_BYTES_MAX:
        del _buffers[0]
    _buffers.append(CopyBuffer(size))
    return _buffers[-1]
