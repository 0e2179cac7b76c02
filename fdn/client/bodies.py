"""The bodies that a client has received. Each stays encoded until its receiver decodes it.

A receiver without a type uses `plain`, which needs only msgpack. `fdn.client.typed` has the decoders of the others.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias

import msgpack

from fdn.client.attachment_decoding import BODY, index_of, insert_attachments, on_ext
from fdn.client.unpacking import UNDECODABLE, elements, unpack
from fdn.errors import BadRequest
from fdn.values.type_notes import is_noted, may_have_notes

__all__ = ("NIL", "Body", "ClientParcel", "Decode", "Run", "plain", "plain_or_none", "with_attachments")

NIL: Final = b"\xc0"
_REFERENCE_BYTES_MAX: Final = 8  # an extension's longest header, and an attachment's index


class ClientParcel:
    """A body whose extensions refer to attachments by their index."""

    __slots__ = ("attachments", "packed")

    def __init__(self, packed: bytes | memoryview, attachments: Sequence[bytes]) -> None:
        self.packed = packed
        self.attachments = attachments

    def __len__(self) -> int:
        """Return the size on the wire, in bytes."""
        return len(self.packed) + sum(map(len, self.attachments))


Body: TypeAlias = bytes | memoryview | ClientParcel
Decode: TypeAlias = Callable[[Body], Any]  # returns a new value each time, or raises `BadRequest`


class Run:
    """The body of a RUN envelope: an array with the bodies of several casts or events.

    Raises:
        ValueError: `packed` is no array.
    """

    __slots__ = ("_count", "packed")

    def __init__(self, packed: bytes | memoryview) -> None:
        self.packed = packed
        if 0x90 <= packed[0] <= 0x9F:  # fixarray
            self._count = packed[0] & 0x0F
        elif packed[0] in (0xDC, 0xDD):  # array 16 and array 32
            self._count = int.from_bytes(packed[1 : 3 if packed[0] == 0xDC else 5])
        else:
            raise ValueError("a run that is no array")

    def __len__(self) -> int:
        """Return the number of casts or events."""
        return self._count

    def bodies(self) -> list[bytes]:
        """Return the body of each cast or event."""
        return elements(bytes(self.packed))


def plain(body: Body) -> Any:
    """Decode a body without a type.

    Raises:
        BadRequest: Python has no value for the body.
    """
    # A codec needs its attachments before it decodes, and the node's decoder copies less of a large body.
    if type(body) is not bytes and (may_have_notes(body.packed) if isinstance(body, ClientParcel) else is_noted(body)):
        return _decode_as_node(body)
    try:
        if isinstance(body, ClientParcel):
            return insert_attachments(unpack(body.packed, on_ext), body.attachments)
        return unpack(body, on_ext)
    except (*UNDECODABLE, ImportError) as error:
        reason = "it is nested too deeply" if isinstance(error, msgpack.StackError) else str(error) or repr(error)
        hint = "send it as plain values or as bytes"
        raise BadRequest(f"the client cannot decode a value: {reason}", hint=hint) from error


def _decode_as_node(body: Body) -> Any:
    from msgspec import Raw  # imported late, as for each noted value

    from fdn.messages.payloads import decode
    from fdn.transports.parcel import Parcel

    return decode(Parcel(Raw(body.packed), body.attachments) if isinstance(body, ClientParcel) else Raw(body))


def plain_or_none(body: Body) -> Any:
    """Decode a node's reply to the protocol core, which treats an undecodable reply like any other malformed one."""
    try:
        return plain(body)
    except BadRequest:
        return None


def with_attachments(packed: bytes | memoryview, indexes: Any, frames: Sequence[bytes]) -> Body:
    """Give a body the attachments that its envelope lists. After an invalid list, its decoding misses them.

    Args:
        indexes: The positions of this envelope's attachments in `frames`, from its meta.
        frames: All attachments of the batch.
    """
    is_valid = isinstance(indexes, list) and all(type(it) is int and 0 <= it < len(frames) for it in indexes)
    attachments = [frames[it] for it in indexes] if is_valid and len({*indexes}) == len(indexes) else []
    if (index := _index_of_body(packed)) is None or index >= len(attachments):
        return ClientParcel(packed, attachments)
    packed = attachments.pop(index)
    return ClientParcel(packed, attachments) if attachments else packed


def _index_of_body(packed: bytes | memoryview) -> int | None:
    """Return the index of the attachment that stands for a whole body, or None."""
    try:
        value = msgpack.unpackb(packed) if len(packed) <= _REFERENCE_BYTES_MAX else None
        return index_of(value.data) if isinstance(value, msgpack.ExtType) and value.code == BODY else None
    except UNDECODABLE:
        return None
