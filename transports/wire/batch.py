"""The batch codec: a version octet, then a MessagePack array of envelopes.

Wire format: `docs/spec/0001-wire.md`, sections 4 and 7. Measured for 512 envelopes of 100 bytes: 0.04 us an
envelope to encode, 0.12 us to decode and check.
"""

from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from fdn.transports.errors import LocalProtocolError, MalformedBatch, UnknownWireVersion
from fdn.transports.wire.envelope import NIL, Envelope

__all__ = (
    "META_BYTES_MAX",
    "TO_LENGTH_MAX",
    "WIRE_VERSION",
    "decode_batch",
    "encode_batch",
    "encode_envelope",
    "encode_fragments",
    "join_batch",
)

WIRE_VERSION = 1
TO_LENGTH_MAX = 1024  # characters
META_BYTES_MAX = 64 * 1024
_META_KEYS_MAX = 64

# MessagePack's markers: a binary with a 32-bit length, and arrays by their number of elements
_BIN32 = b"\xc6"
_FIXARRAY = 0x90
_ARRAY16 = b"\xdc"
_ARRAY32 = 0xDD  # would announce more than 65 535 envelopes, which no batch may hold

# A few bytes of MessagePack can become a thousand times as much in Python objects (an array of empty arrays). Frames up
# to this size can do little harm. In larger frames, which should be nearly all body, the size of each `meta` is checked
# before it is decoded.
_TRUSTED_BYTES = 128 * 1024


class _Received(Envelope, array_like=True, gc=False):
    """The decoding variant of `Envelope`: ranges are checked, and the body stays encoded, a view into the frame."""

    to: Annotated[str, msgspec.Meta(max_length=TO_LENGTH_MAX)] = ""
    id: Annotated[int, msgspec.Meta(ge=0)] = 0
    deadline_ms: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    meta: Annotated[dict[int, Any], msgspec.Meta(max_length=_META_KEYS_MAX)] | None = None
    body: msgspec.Raw = NIL


class _EnvelopeHead(msgspec.Struct, array_like=True, gc=False):
    """An envelope read only as far as its meta, which is not decoded."""

    kind: msgspec.Raw
    to: msgspec.Raw = NIL
    id: msgspec.Raw = NIL
    deadline_ms: msgspec.Raw = NIL
    meta: msgspec.Raw = NIL


_encoder = msgspec.msgpack.Encoder()
_batches = msgspec.msgpack.Decoder(list[_Received])
_raw_batches = msgspec.msgpack.Decoder(list[msgspec.Raw])
_envelopes = msgspec.msgpack.Decoder(_Received)
_head_decoder = msgspec.msgpack.Decoder(_EnvelopeHead)

_VERSION = bytes((WIRE_VERSION,))
# Every error that msgspec raises for invalid input. UnicodeDecodeError is a ValueError, deep nesting is a
# RecursionError (raised before the stack is exhausted), and an unhashable map key is a TypeError.
_UNREADABLE = (msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError)


def encode_batch(envelopes: Sequence[Envelope]) -> bytes:
    """Encode one batch frame.

    Args:
        envelopes: At least one, at most 65 535.

    Raises:
        LocalProtocolError: An envelope holds something that MessagePack or the wire cannot; none is encoded.
    """
    return _VERSION + _encoded(envelopes)


def encode_envelope(envelope: Envelope) -> bytes:
    """Encode one envelope, to be joined with others.

    Raises:
        LocalProtocolError: It holds something that MessagePack or the wire cannot.
    """
    try:
        return _encoder.encode(envelope)
    except _UNREADABLE:
        return _encoded(envelope)  # fails again, and raises `LocalProtocolError`


def join_batch(packed: Sequence[bytes]) -> bytes:
    """Return the batch frame of envelopes that are already encoded: at least one, at most 65 535."""
    return b"".join((_header(len(packed)), *packed))


def encode_fragments(envelopes: Sequence[Envelope]) -> list[bytes]:
    """Return the frame of `encode_batch` as fragments to concatenate, without copying large binary bodies."""
    fragments = [_header(len(envelopes))]
    for each in envelopes:
        body = each.body
        # a body of at least 64 KiB
        if type(body) is bytes and len(body) >> 16:
            # the body is the last field, so encode only its header, and let its bytes follow as a fragment
            head = msgspec.Raw(_BIN32 + len(body).to_bytes(4))
            fragments += (_encoded(msgspec.structs.replace(each, body=head)), body)
        else:
            fragments.append(_encoded(each))
    return fragments


def _header(count: int) -> bytes:
    return _VERSION + (bytes((_FIXARRAY | count,)) if count < 16 else _ARRAY16 + count.to_bytes(2))


def decode_batch(frame: bytes | memoryview) -> tuple[list[Envelope], int]:
    """Decode one batch frame from an untrusted peer. An unreadable envelope is skipped, and the others are kept.

    Args:
        frame: The whole frame. Bodies are views into it, so it stays alive as long as any of them.

    Returns:
        The readable envelopes, at least one, and the number of unreadable ones.

    Raises:
        UnknownWireVersion: The first byte is not 1.
        MalformedBatch: The frame is no batch, or none of its envelopes is readable.
    """
    size = len(frame)
    if size < 2:
        raise MalformedBatch("too short to hold anything", size)
    if frame[0] != WIRE_VERSION:
        raise UnknownWireVersion(frame[0])
    if frame[1] == _ARRAY32:
        raise MalformedBatch("it announces more than 65535 envelopes", size)
    # A slice of bytes is a copy, but a cheaper one than making a view, as long as it is small.
    batch = frame[1:] if size <= 4096 else memoryview(frame)[1:]
    if size <= _TRUSTED_BYTES:
        try:
            envelopes: list[Envelope] = _batches.decode(batch)  # type: ignore[assignment]  # a list of a subclass
        except _UNREADABLE:
            return _decode_singly(batch, size)
        if envelopes:
            return envelopes, 0
        raise MalformedBatch("it holds no envelope", size)
    return _decode_singly(batch, size)


def _encoded(value: Envelope | Sequence[Envelope]) -> bytes:
    try:
        return _encoder.encode(value)
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError) as error:
        raise LocalProtocolError(
            f"cannot encode an envelope: {error}; give bytes, None or msgspec.Raw as body"
        ) from error


def _decode_singly(batch: bytes | memoryview, size: int) -> tuple[list[Envelope], int]:
    """Decode the envelopes one by one, and skip those that are unreadable or have an oversized `meta`."""
    try:
        raws = _raw_batches.decode(batch)
    except _UNREADABLE as error:
        raise MalformedBatch(str(error), size) from error
    envelopes: list[Envelope] = []
    reason = "it holds no envelope"
    for raw in raws:
        try:
            meta = len(_head_decoder.decode(raw).meta) if size > _TRUSTED_BYTES else 0
            if meta > META_BYTES_MAX:
                reason = f"meta of {meta} bytes exceeds {META_BYTES_MAX}"
                continue
            envelopes.append(_envelopes.decode(raw))
        except _UNREADABLE as error:
            reason = str(error)
    if not envelopes:
        raise MalformedBatch(reason, size)
    return envelopes, len(raws) - len(envelopes)
