"""Handles: an attachment in shared memory is sent to a peer on the same host as a reference to its location.

An *attachment* is a large part of a payload that travels as its own frame. A *segment* is a mapped file in shared
memory.

In the message, a handle replaces the attachment's frame, and the rest of the payload stays the same. So one payload can
go to one peer as handles, and to another as frames. Wire format: docs/spec/0001-wire.md, section 4.10.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

import msgspec

from fdn.transports.leases import address_of
from fdn.transports.shm.segment import Segment, segment_of

__all__ = (
    "HANDLE_BYTES",
    "Lender",
    "ReceivedHandle",
    "SegmentHandle",
    "as_handles",
    "handle_frames",
    "handle_weight",
    "lendable_segment",
    "read_handle",
)

HANDLE_BYTES: Final = 64  # the approximate size of an encoded handle, as a send queue counts it
_WEIGHT: Final = 4
_WEIGHT_BYTES_MAX: Final = 4 * 1024 * 1024
# token, segment name, offset, length
_Fields = tuple[int, str, int, int]
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(_Fields)


class Lender(Protocol):
    """Keeps segments alive while handles to them are in flight on one connection."""

    def lend(self, segment: Segment) -> int: ...

    def end(self) -> None:
        """Release all lent segments, because the connection has ended."""


class SegmentHandle:
    """A queued outgoing attachment that lies in a segment. Its lease keeps the segment from being reused."""

    __slots__ = ("lease", "length", "offset", "segment")

    def __init__(self, segment: Segment, offset: int, length: int) -> None:
        self.segment = segment
        self.lease = segment.lease()
        self.offset = offset
        self.length = length

    def __len__(self) -> int:
        return HANDLE_BYTES


class ReceivedHandle:
    """A received handle that is not mapped yet.

    Attributes:
        token: The value to return to the sender once the handle is mapped.
        offset: The start of the attachment in the segment.
        length: The bytes of the attachment.
    """

    __slots__ = ("length", "name", "offset", "token")

    def __init__(self, token: int, name: str, offset: int, length: int) -> None:
        self.token = token
        self.name = name
        self.offset = offset
        self.length = length

    def __len__(self) -> int:
        return self.length


def lendable_segment(part: object) -> Segment | None:
    """Return the segment of an attachment that can travel as a handle, or None."""
    segment = segment_of(part)
    return None if segment is None or segment.is_lost else segment  # logind's RemoveIPC unlinks files that are in use


def as_handles(attachments: Sequence[Any]) -> tuple[list[Any], list[int]]:
    """Return the attachments with a `SegmentHandle` in place of each that lies in a segment, and those indexes."""
    parts: list[Any] = []
    places: list[int] = []
    for place, part in enumerate(attachments):
        if (segment := lendable_segment(part)) is not None:
            offset = 0 if len(part) == segment.nbytes else address_of(part) - segment.address
            parts.append(SegmentHandle(segment, offset, len(part)))
            places.append(place)
        else:
            parts.append(part)
    return parts, places


def handle_frames(attachments: Iterable[Any], lender: Lender) -> list[Any]:
    """Encode each handle as a frame, and lend its segment. Call it when the message leaves."""
    return [
        _encode((lender.lend(part.segment), part.segment.name, part.offset, part.length))
        if type(part) is SegmentHandle
        else part
        for part in attachments
    ]


def handle_weight(attachments: Iterable[Any]) -> int:
    """Return the bytes that the handles among `attachments` cost in credit and in queues, beside their frames.

    A handle counts a quarter of the bytes it refers to, because they exist once and fill no buffer. That is enough to
    block a sender before it fills more memory than will be reused.
    """
    return sum(
        min(part.length // _WEIGHT, _WEIGHT_BYTES_MAX)
        for part in attachments
        if type(part) is SegmentHandle or type(part) is ReceivedHandle
    )


def read_handle(frame: Any) -> ReceivedHandle:
    """Decode the handle that a peer sent in place of an attachment.

    Raises:
        ValueError: The frame is no valid handle.
    """
    token, name, offset, length = _decoder.decode(frame)
    if not 0 <= token < 1 << 64 or not 0 <= offset < 1 << 63 or not 0 < length < 1 << 63:
        raise ValueError("a handle with impossible numbers")
    return ReceivedHandle(token, name, offset, length)
