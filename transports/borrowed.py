"""Attachments that still lie in memory which their sender can change.

Sending copies nothing, so a queue or a socket refers to the sender's buffer. A queue can swap that buffer for a copy
at any time. A socket cannot, so its use of the buffer is tracked. Read-only buffers need neither.
Shared memory is never copied, because its receivers map it.
"""

import weakref
from collections.abc import Sequence

from fdn.transports.parcel import Buffer, Parcel
from fdn.transports.shm.segment import segment_of

__all__ = ("in_sockets", "is_borrowed", "lend_to_socket", "owned", "owned_parcel")

# Of the whole process, by id. A socket's thread removes entries, and each operation on the dict is atomic.
_lent: dict[int, weakref.ref[memoryview]] = {}


def is_borrowed(part: object) -> bool:
    """Return whether a sender may change this attachment, and expects its receiver not to see that."""
    return type(part) is memoryview and not part.readonly and segment_of(part) is None


def owned(parts: Sequence[Buffer]) -> list[Buffer]:
    """Return the attachments, with a copy in the place of each borrowed one."""
    return [bytes(part) if is_borrowed(part) else part for part in parts]


def owned_parcel(parcel: Parcel) -> Parcel:
    """Return a parcel that later changes of its value do not reach."""
    return Parcel(parcel.body, owned(parcel.attachments)) if any(map(is_borrowed, parcel.attachments)) else parcel


def lend_to_socket(part: Buffer) -> Buffer:
    """Return the object that a socket must hold for as long as it reads from `part`."""
    if type(part) is not memoryview or part.readonly:
        return part
    view = memoryview(part)
    key = id(view)
    _lent[key] = weakref.ref(view, lambda _: _lent.pop(key, None))
    return view


def in_sockets() -> list[weakref.ref[memoryview]]:
    """Return a reference for each writable buffer that a socket holds. It dies when the socket has sent the buffer."""
    return list(_lent.copy().values())
