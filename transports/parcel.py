"""Zero-copy payloads: a *parcel* is a MessagePack body whose large parts travel as separate frames, its attachments.

In the body, an extension type stands where each part was (`docs/spec/0001-wire.md`, section 4.10). Type 1 is a buffer.
Type 2 is an array, whose bytes may also be in the extension itself. Type 3 is a body that is itself too large for a
frame.

The layer above decides which payloads get this form. This module carries them, and inlines the attachments for peers
without attachment support.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, final

import msgspec

from fdn.transports.errors import LocalProtocolError, OversizedEnvelope
from fdn.transports.shm.handles import ReceivedHandle, read_handle
from fdn.transports.wire.batch import encode_batch
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

if TYPE_CHECKING:
    from asyncio import Future

__all__ = (
    "ATTACHED_BYTES_MIN",
    "EXT_ARRAY",
    "EXT_BODY",
    "EXT_BUFFER",
    "Body",
    "Buffer",
    "Parcel",
    "attachment_taker",
    "encode_alone",
    "index_of",
    "lay_out",
    "resolve_attachments",
)

# Below this, one more frame costs more than the copy that it saves.
ATTACHED_BYTES_MIN: Final = 64 * 1024
EXT_BUFFER: Final = 1
EXT_ARRAY: Final = 2
EXT_BODY: Final = 3
_EXT_NOTED: Final = 5  # it holds a note and a body, which may name attachments
_EXT_32: Final = 0xC9  # the only format of a noted value

Buffer = bytes | memoryview

_ATTACHMENTS: Final = int(MetaKey.ATTACHMENTS)
_SHARED: Final = int(MetaKey.SHARED)
# The other kinds are read by code that does not handle parcels.
_PAYLOAD_KINDS: Final = frozenset({Kind.CALL, Kind.REPLY, Kind.ITEM, Kind.CAST, Kind.EVENT, Kind.CHUNK, Kind.RELAY})
_READ_ONCE: Final = frozenset({Kind.CALL, Kind.REPLY, Kind.ITEM})
_LOG_PROTOCOLS: Final = ("fdn.stream", "fdn.partition")
_encoder = msgspec.msgpack.Encoder()
_plain = msgspec.msgpack.Decoder()
_one_value = msgspec.msgpack.Decoder(msgspec.Raw)
_UNREADABLE: Final = (ValueError, TypeError, OverflowError, RecursionError, IndexError)


@final
class Parcel:
    """A body and its attachments, as `Envelope.body` holds them on both sides of the wire.

    Args:
        body: MessagePack, with an extension where each part was.
        attachments: The parts, as contiguous byte buffers. They are not copied; `fdn.transports.buffer_ownership` says
            when their sender may change them.

    Attributes:
        departures: None, unless the sender waits. Then each queue that holds the parcel adds a future, which completes
            when the parcel has left that queue.
        has_one_reader: Whether it has come over a connection for one caller, or for one run of one handler. For a cast
            or an event, only its dispatcher knows that.
    """

    __slots__ = ("_size", "attachments", "body", "departures", "has_one_reader")

    def __init__(self, body: msgspec.Raw, attachments: Sequence[Buffer]) -> None:
        self.body = body
        self.attachments = attachments
        self.departures: list[Future[None]] | None = None
        self.has_one_reader = False
        self._size = len(body) + sum(map(len, attachments))

    @classmethod
    def of_buffer(cls, buffer: Buffer) -> "Parcel":
        return cls(_ONE_BUFFER, [buffer])

    @classmethod
    def of_body(cls, body: msgspec.Raw) -> "Parcel":
        """Return a parcel whose MessagePack body is itself the attachment."""
        return cls(_ONE_BODY, (memoryview(body),))

    def __len__(self) -> int:
        """Return the total bytes, including the attachments."""
        return self._size

    @property
    def handles(self) -> list[ReceivedHandle]:
        """The attachments that are handles to shared memory, and are not mapped yet."""
        attachments: Sequence[object] = self.attachments  # before they are mapped
        return [each for each in attachments if isinstance(each, ReceivedHandle)]

    def mapped(self, receive: Callable[[str, int, int], memoryview]) -> "Parcel":
        """Return a copy with each handle mapped by `receive(name, offset, length)`, whose errors pass through."""
        found: list[Any] = list(self.attachments)
        for place, each in enumerate(found):
            if isinstance(each, ReceivedHandle):
                found[place] = receive(each.name, each.offset, each.length)
        return Parcel(self.body, found)

    @property
    def only(self) -> Buffer | None:
        """Return the buffer, if the parcel consists of one buffer only."""
        return self.attachments[0] if len(self.attachments) == 1 and self.body == _ONE_BUFFER else None

    def copy(self) -> "Parcel":
        """Return a copy that keeps no received frame alive."""
        return Parcel(self.body.copy(), [bytes(each) for each in self.attachments])

    def with_body_beside(self) -> "Parcel":
        """Return a copy whose MessagePack body is one more attachment."""
        index = len(self.attachments).to_bytes(2, "big")
        body = msgspec.Raw(bytes((_FIXEXT2, EXT_BODY)) + index)
        return Parcel(body, [*self.attachments, memoryview(self.body)])

    def unwrapped(self) -> "msgspec.Raw | Parcel":
        """Undo `of_body` or `with_body_beside`. Return this parcel itself if its body is not in an attachment.

        Raises:
            ValueError: The body names a missing attachment, or one that is no MessagePack value.
        """
        view = memoryview(self.body)
        # such a body is only a header of up to 6 bytes, and an index of 2
        if len(view) > 8 or bytes(view[:-2]) not in _NAMES_BODY:
            return self
        index = index_of(view[-2:])
        if index >= len(self.attachments):
            raise ValueError(f"attachment {index} of {len(self.attachments)}")
        others = [each for at, each in enumerate(self.attachments) if at != index]
        inner = self.attachments[index]
        if len(inner) < ATTACHED_BYTES_MIN:
            _one_value.decode(inner)  # validate it: forwarded in a batch, it must not corrupt the other envelopes
        body = msgspec.Raw(inner)
        return Parcel(body, others) if others else body

    def inline(self) -> msgspec.Raw:
        """Return the payload as one MessagePack value, with a copy of every attachment inside.

        Raises:
            LocalProtocolError: The body violates the specification.
        """
        # a single buffer becomes a MessagePack binary, without decoding the body
        if self.only is not None:
            return msgspec.Raw(_encoder.encode(self.only))
        try:
            unwrapped = self.unwrapped()
            if not isinstance(unwrapped, Parcel):
                return unwrapped.copy()
            return msgspec.Raw(_inlined(unwrapped.body, attachment_taker(unwrapped.attachments)))
        except _UNREADABLE as error:
            raise LocalProtocolError(f"a payload with attachments cannot be put into one piece: {error}") from error


def index_of(data: Buffer) -> int:
    """Return the index of the attachment that an extension of type 1 or 3 names."""
    if len(data) != 2:
        raise ValueError(f"an index of {len(data)} octets; expected 2")
    return int.from_bytes(data, "big")


def attachment_taker(attachments: Sequence[Buffer]) -> Callable[[int], Buffer]:
    """Return a function that hands out each attachment once, by its index.

    A body that names one attachment a million times must not fill the memory. The function raises `ValueError` for an
    attachment that is missing or was already taken.
    """
    left: list[Buffer | None] = list(attachments)

    def take(index: int) -> Buffer:
        part = left[index] if 0 <= index < len(left) else None
        if part is None:
            raise ValueError(f"attachment {index} of {len(left)} is not there, or named twice")
        left[index] = None
        return part

    return take


def lay_out(envelope: Envelope, shared: Sequence[int] = ()) -> tuple[Envelope, Sequence[Buffer]]:
    """Return the wire form of an envelope with a `Parcel`, and its attachment frames. `envelope` is not changed.

    Args:
        shared: The indexes of the attachments that are handles to shared memory.
    """
    parcel: Parcel = envelope.body
    meta = {**(envelope.meta or {}), _ATTACHMENTS: list(range(len(parcel.attachments)))}
    if shared:
        meta[_SHARED] = list(shared)
    laid_out = Envelope(envelope.kind, envelope.to, envelope.id, envelope.deadline_ms, meta, parcel.body)
    return laid_out, parcel.attachments


def encode_alone(envelope: Envelope, frame_bytes_max: int) -> tuple[bytes, Sequence[Buffer]]:
    """Return the frame of a batch of one envelope, and its attachment frames.

    Raises:
        LocalProtocolError: The envelope cannot be encoded.
        OversizedEnvelope: One of the frames exceeds `frame_bytes_max`.
    """
    attachments: Sequence[Buffer] = ()
    if type(envelope.body) is Parcel:
        envelope, attachments = lay_out(envelope)
    frame = encode_batch((envelope,))
    largest = max(len(frame), *map(len, attachments)) if attachments else len(frame)
    if largest > frame_bytes_max:
        raise OversizedEnvelope(largest, frame_bytes_max)
    return frame, attachments


def _takes_attachments(envelope: Envelope) -> bool:
    """Return whether the body holds payloads. Of the protocols in CORE, only those of streams and partitions do."""
    return envelope.kind in _PAYLOAD_KINDS or (envelope.kind == Kind.CORE and envelope.to in _LOG_PROTOCOLS)


def resolve_attachments(envelopes: Sequence[Envelope], attachments: Sequence[Buffer]) -> tuple[list[Envelope], int]:
    """Give received envelopes the attachments that they name.

    Returns:
        The valid envelopes, and the number of invalid ones. An envelope with attachments gets a `Parcel` as its body,
        or the `Raw` that was in its only attachment.
    """
    valid: list[Envelope] = []
    for envelope in envelopes:
        meta = envelope.meta
        if meta is None or _ATTACHMENTS not in meta or not _takes_attachments(envelope):
            valid.append(envelope)
            continue
        indexes = meta.pop(_ATTACHMENTS)
        count = len(attachments)
        if indexes != [0] or count != 1:  # the common case needs no validation
            if not isinstance(indexes, list) or not all(type(each) is int and 0 <= each < count for each in indexes):
                continue
            if len(set(indexes)) != len(indexes):
                continue
        parts: list[Any] = [attachments[each] for each in indexes]
        try:
            # it lists the attachments that are handles to shared memory
            if _SHARED in meta:
                for place in meta.pop(_SHARED):
                    parts[place] = read_handle(parts[place])
            body = envelope.body = Parcel(envelope.body, parts).unwrapped()
        except _UNREADABLE:
            continue
        if type(body) is Parcel:
            body.has_one_reader = envelope.kind in _READ_ONCE and not envelope.to.startswith("fdn.")
        valid.append(envelope)
    return valid, len(envelopes) - len(valid)


def _inlined(packed: Any, take: Callable[[int], Buffer]) -> bytes:
    value = msgspec.msgpack.decode(packed, ext_hook=lambda code, data: _inline_extension(code, data, take))
    return _encoder.encode(value)


def _inline_extension(code: int, data: memoryview, take: Callable[[int], Buffer]) -> Any:
    if code == _EXT_NOTED:
        inner = _inlined(data, take)
        return msgspec.Raw(b"%c%b%c%b" % (_EXT_32, len(inner).to_bytes(4), code, inner))
    if code == EXT_BUFFER:
        return bytes(take(index_of(data)))
    if code == EXT_ARRAY:
        dtype, shape, order, part = _plain.decode(data)
        # an integer is the index of the attachment with the array's bytes
        if type(part) is int:
            return msgspec.msgpack.Ext(EXT_ARRAY, _encoder.encode((dtype, shape, order, take(part))))
    return msgspec.msgpack.Ext(code, bytes(data))


Body = msgspec.Raw | Parcel  # the body of a received envelope

_FIXEXT2: Final = 0xD5
# The header of extension 3 in each form that MessagePack allows: fixext 2, ext 8, ext 16 and ext 32.
_NAMES_BODY: Final = tuple(map(bytes.fromhex, ("d503", "c70203", "c8000203", "c90000000203")))
# this body and `_ONE_BODY` consist of one extension that names attachment 0
_ONE_BUFFER: Final = msgspec.Raw(bytes((_FIXEXT2, EXT_BUFFER, 0, 0)))
_ONE_BODY: Final = msgspec.Raw(bytes((_FIXEXT2, EXT_BODY, 0, 0)))
