"""Ownership of attachment memory: a receiver gets the bytes as they were when the send returned.

An attachment is a view of its sender's memory. That memory is one of these:

- *Constant*: it and all its bases are read-only, and its owner is `bytes`, an array or a received message. It is never
  copied. Nor is shared memory, which its receivers map.
- *Borrowed*: the sender may change it once the send has returned. It is copied as it leaves, or when it must stay
  queued after the send returns. A socket never reads it later, because a buffer cannot be taken back from a socket.
- *Lent*: the sender has passed `copy=False`, and changes it only after `flush`. A socket's use of it is tracked.
"""

import contextlib
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Final, cast

import msgspec

from fdn.transports.copy_pool import CopyBuffer, copy_of
from fdn.transports.leases import address_of
from fdn.transports.parcel import Buffer, Parcel
from fdn.transports.shm.segment import Segment

__all__ = (
    "RECEIVED_MEMORY",
    "PrivateSegment",
    "can_change",
    "give_to_socket",
    "has_borrowed",
    "in_sockets",
    "is_borrowed",
    "lent_parcel",
    "owned",
    "owned_parcel",
    "pinned",
    "slice_of",
    "snapshot",
    "writable",
)

# the types that own received messages; nothing writes to them while a view exists
RECEIVED_MEMORY: Final[set[type]] = set()
# the most links that are followed from a view or an array to the owner of its memory
_BASES_MAX: Final = 32

# Views by `id()`, for the whole process. A socket's thread removes entries; each operation on a dict is atomic.
_Views = dict[int, weakref.ref[memoryview]]
# `_lent` holds the views of lent memory, and `_in_sockets` those of them that a socket still reads
_lent: _Views = {}
_in_sockets: _Views = {}
_pinned: list[int] = []  # the ids of the memory owners that count as constant; see `pinned`


class PrivateSegment(bytearray):
    """The memory of a shared buffer that has fallen back to private memory. Its sender must not change it either."""

    __slots__ = ()


def can_change(memory: object) -> bool:
    """Return whether a sender may change this buffer or array, and expects its receiver not to see that."""
    return type(memory) is not bytes and not _is_constant(memory) and not _is_shared(memory)


def is_borrowed(part: object) -> bool:
    """Return whether an attachment can change as soon as its send has returned."""
    return type(part) is memoryview and id(part) not in _lent and can_change(part)


def has_borrowed(body: object) -> bool:
    """Return whether a body has a borrowed attachment."""
    return type(body) is Parcel and any(map(is_borrowed, body.attachments))


def owned(parts: Sequence[Buffer], needs_copy: Callable[[object], bool] = can_change) -> list[Buffer]:
    """Return the attachments, with a copy in place of each view for which `needs_copy` returns True."""
    return [bytes(part) if type(part) is memoryview and needs_copy(part) else part for part in parts]


def owned_parcel(parcel: Parcel) -> Parcel:
    """Return a parcel with copies of all changeable attachments, including lent ones."""
    return Parcel(parcel.body, owned(parcel.attachments))


def snapshot(parcel: Parcel) -> None:
    """Copy the borrowed attachments of a parcel in place, so that all its receivers share one copy."""
    attachments = cast("list[Buffer]", parcel.attachments)  # its transfers hold the same list
    attachments[:] = [copy_of(part) if is_borrowed(part) else part for part in attachments]


def lent_parcel(parcel: Parcel) -> Parcel:
    """Return a parcel whose attachments may be read until their sender's next `flush`."""
    return Parcel(
        parcel.body, [_tracked_view(part, _lent) if is_borrowed(part) else part for part in parcel.attachments]
    )


@contextlib.contextmanager
def pinned(parcel: Parcel) -> Iterator[None]:
    """Treat read-only views of a parcel's attachments as constant within the block. The block must not await."""
    owners = [id(part.obj) for part in parcel.attachments if type(part) is memoryview]
    _pinned.extend(owners)
    try:
        yield
    finally:
        for owner in owners:
            _pinned.remove(owner)


def slice_of(part: Buffer, start: int, end: int) -> memoryview:
    """Return a slice of an attachment. A slice of a lent attachment is lent."""
    view = memoryview(part)[start:end]
    return _tracked_view(view, _lent) if id(part) in _lent else view


def writable(part: Buffer) -> Buffer:
    """Return a writable view of a received attachment, for its only reader. Any other memory stays read-only."""
    if type(part) is not memoryview or type(getattr(part.obj, "base", part.obj)) not in RECEIVED_MEMORY:
        return part
    whole = memoryview(part.obj).cast("B")
    start = address_of(part) - address_of(whole)
    return whole[start : start + len(part)]


def give_to_socket(part: Buffer) -> Buffer:
    """Return the object that a socket must hold for as long as it reads an attachment: a copy of a borrowed one."""
    if is_borrowed(part):
        return copy_of(part)
    return _tracked_view(part, _in_sockets) if id(part) in _lent else part


def in_sockets() -> list[weakref.ref[memoryview]]:
    """Return a reference for each lent buffer that a socket holds. It dies when the socket has sent the buffer."""
    return list(_in_sockets.copy().values())


def _tracked_view(part: Buffer, views: _Views) -> memoryview:
    """Return a new view of an attachment, which stays registered in `views` for as long as it lives."""
    view = memoryview(part)
    key = id(view)
    views[key] = weakref.ref(view, lambda _: views.pop(key, None))
    return view


def _is_shared(memory: object) -> bool:
    """Return whether the memory belongs to a shared buffer, also one that has fallen back to private memory."""
    for _ in range(_BASES_MAX):
        if memory is None or type(memory) in (Segment, PrivateSegment):
            return memory is not None
        memory = memory.obj if type(memory) is memoryview else getattr(memory, "base", None)
    return False


def _is_constant(memory: object) -> bool:
    """Follow views and arrays to the owner of their memory. An owner of an unknown kind may change it."""
    for _ in range(_BASES_MAX):
        if _pinned and id(memory) in _pinned:
            return True
        if type(memory) is memoryview:
            if not memory.readonly:
                return False
            memory = memory.obj
        elif type(memory) in (bytes, CopyBuffer) or type(memory) in RECEIVED_MEMORY:
            return True
        elif (flags := getattr(memory, "flags", None)) is not None and hasattr(flags, "writeable"):  # numpy
            # a read-only array is constant if it owns its memory; otherwise its base decides
            if flags.writeable or (memory := getattr(memory, "base", None)) is None:
                return not flags.writeable
        elif isinstance(memory, bytes | msgspec.Raw):
            return True
        # `as_strided` puts a wrapper between a view and its owner. A driver or a process may refill a read-only `mmap`.
        elif (memory := getattr(memory, "base", None)) is None:
            return False
    return False
