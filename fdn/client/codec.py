"""The client's encoding and decoding of frames. Wire format: `docs/spec/0001-wire.md`, section 4.

A frame holds a *batch* of *envelopes*. An envelope is one message: `[kind, to, id, deadline_ms, meta, body]`.

msgpack packs plain values, which have only one encoding. Every other value goes through the node's encoder, which
imports msgspec.
"""

import functools
import operator
import sys
from collections.abc import Callable, Mapping, Sequence
from types import NoneType
from typing import Any, Final, NamedTuple

import msgpack

from fdn.client.attachment_decoding import on_ext
from fdn.client.bodies import NIL, Run, plain, with_attachments
from fdn.client.unpacking import UNDECODABLE, elements, unpack
from fdn.errors import BadRequest, to_wire
from fdn.values.argument_notes import Arguments
from fdn.values.arrays import plain_integer

__all__ = (
    "INHERITED",
    "LARGE_FRAME_BYTES",
    "TO_CALLEE",
    "Encoded",
    "Kind",
    "Meta",
    "ReceivedEnvelope",
    "array",
    "batch",
    "check_depth",
    "conflated",
    "decode",
    "encode",
    "encode_send_options",
    "envelope",
    "headers_of",
    "pair_of",
    "valid_target",
)

TO_CALLEE: Final = "request"  # the `to` field of the envelopes of a request stream
INHERITED: Final = -1  # never on the wire: the send option with a scope whose headers may be another cluster's
LARGE_FRAME_BYTES: Final = 64 * 1024  # enough for the fields before a body, with the headers of a whole run
_VERSION_OCTET: Final = b"\x01"
_KEY_BYTES_MAX: Final = 256
_PRIORITY_MAX: Final = 4
_TARGET_LENGTH_MAX: Final = 1024
# A node drops a whole frame that is nested past Python's recursion limit. msgpack stops at 1024 levels.
_DEPTH_MAX: Final = 768
# Nested arrays of one element, which make msgpack reach its own limit at `_DEPTH_MAX` levels of a value.
_DEPTH_PADDING: Final = b"\x91" * (1024 - _DEPTH_MAX)
_REUSE_BYTES_MAX: Final = 64 * 1024  # a packer keeps the buffer of its largest value
_SHORT_BYTES_MAX: Final = 256  # the size limit of MessagePack's bin 8
# The bin 8 header for each size.
_SHORT_HEADS: Final = [b"\xc4%c" % size for size in range(_SHORT_BYTES_MAX)]
_PLAIN_CLASSES: Final = (dict, str, bytes, list, tuple, NoneType, int, float, bytearray, memoryview, msgpack.Timestamp)
_kind_of: Final = operator.itemgetter(0)
_new_tuple: Final = tuple.__new__  # a third of the cost of a named tuple's own constructor
_ARRAY_OF_ONE: Final = 0x91
_NO_HEAD: Final = (None,) * 5  # of a frame that ends early


class Kind:
    """The envelope kinds of section 4.1. They are plain integers, because an enum is slow to compare."""

    HELLO: Final = 1
    WELCOME: Final = 2
    REFUSED: Final = 3
    BYE: Final = 4
    CALL: Final = 5
    REPLY: Final = 6
    ERROR: Final = 7
    ITEM: Final = 8
    END: Final = 9
    CANCEL: Final = 10
    CAST: Final = 11
    SUBSCRIBE: Final = 12
    UNSUBSCRIBE: Final = 13
    EVENT: Final = 14
    ACK: Final = 15
    CREDIT: Final = 16
    CHUNK: Final = 17
    CORE: Final = 18
    RUN: Final = 21
    HANDLED: Final = 22


# The kinds whose body is a payload or a result, which only its receiver can decode.
_PAYLOAD_KINDS: Final = frozenset((Kind.CALL, Kind.REPLY, Kind.ITEM, Kind.CAST, Kind.EVENT, Kind.ACK))


class Meta:
    """The keys of an envelope's `meta` map, from section 4.2."""

    TRACE: Final = 1
    PARTITION_KEY: Final = 2
    PRIORITY: Final = 3
    DEDUP_ID: Final = 4
    ATTACHMENTS: Final = 6
    ORIGIN: Final = 7
    SEQUENCE: Final = 10
    HEADERS: Final = 11
    ATTEMPT: Final = 14
    MISSED: Final = 17
    WINDOW: Final = 18
    REQUEST_STREAM: Final = 19
    DELIVERY: Final = 20
    TRACESTATE: Final = 25
    REPLY_MS: Final = 24
    RETRIES: Final = 27
    MATCH: Final = 28
    EXPIRES_MS: Final = 29
    LATEST: Final = 30
    STAMP: Final = 31
    INSTANCE: Final = 36
    TERM: Final = 42
    NEXT: Final = 44
    POLICY: Final = 48
    HEADS: Final = 52
    WAITS: Final = 53


class ReceivedEnvelope(NamedTuple):
    """One decoded envelope.

    Attributes:
        body: A `Body` for a CALL, REPLY, ITEM, CAST, EVENT or ACK, and a `Run` for a RUN. Otherwise plain values.
    """

    kind: int
    to: str
    id: int
    deadline_ms: int
    meta: Mapping[int, Any]
    body: Any


class Encoded(bytes):
    """A result of `encode`, which stands for its payload."""


def encode(value: Any, may_note: Callable[[], bool] | None = None, kind: Any = Any, is_result: bool = False) -> bytes:
    """Encode a value as the body of an envelope. A user's value has the arguments of `payloads.encode_value`.

    Raises:
        BadRequest: MessagePack cannot represent the value, or a user's value cannot arrive equal.
    """
    if type(value) is bytes and len(value) < _SHORT_BYTES_MAX:  # faster than a packer
        return _SHORT_HEADS[len(value)] + value
    if type(value) is Arguments:
        return bytes(value.noted(encode(value.value, may_note, value.kind), may_note))
    try:
        if type(value) is bytes and len(value) >= 1 << 16:  # a packer would copy it twice
            return b"\xc6" + len(value).to_bytes(4) + value  # MessagePack's bin 32
        try:
            packed = _packed(value, may_note, kind, is_result)
        # The value holds a buffer that is not contiguous.
        except BufferError:
            from fdn.messages.attachments import contiguous

            packed = _packed(contiguous(value), may_note, kind, is_result)
        # Each level of nesting takes at least one byte, so a shorter value cannot be too deep.
        # Text, buffers, arrays and tensors are flat.
        if len(packed) > _DEPTH_MAX and not isinstance(value, (bytes, str)) and not hasattr(value, "dtype"):
            check_depth(packed)
    except MemoryError:
        raise BadRequest("the body is too large for this process's memory", hint="send it in parts") from None
    except UnicodeEncodeError as error:
        raise BadRequest(
            f"{error.object!r:.200} cannot be sent: it is not UTF-8",
            hint="convert names and keys to UTF-8; send other data as bytes",
        ) from error
    except (TypeError, ValueError, OverflowError, RecursionError, BufferError) as error:
        raise BadRequest(
            f"a {type(value).__name__} cannot be sent: {error}",
            hint="send plain values, dataclasses, msgspec.Structs or pydantic models; convert other objects first",
        ) from error
    return packed


def envelope(
    kind: int,
    to: str,
    number: int,
    deadline_ms: int,
    meta: Mapping[int, Any] | None,
    body: bytes,
    pack: Callable[[Any], bytes] = msgpack.packb,
) -> bytes:
    """Encode one envelope around an encoded body. The envelopes of a batch can share a packer's `pack`."""
    return pack((kind, to, number, deadline_ms, meta, None))[:-1] + body  # the body takes the place of the nil


def batch(envelopes: Sequence[bytes]) -> bytes:
    """Join 1 to 65535 encoded envelopes into one frame."""
    return array(envelopes, _VERSION_OCTET)


def array(values: Sequence[bytes], prefix: bytes = b"") -> bytes:
    """Return the MessagePack array of at most 65535 encoded values, behind `prefix`."""
    count = len(values)
    # MessagePack's fixarray, or its array 16.
    header = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return b"".join((prefix, header, *values))


def decode(frame: bytes | memoryview, attachments: Sequence[bytes] = ()) -> list[ReceivedEnvelope]:
    """Split a frame into its envelopes, whose payloads stay encoded. Omit the malformed envelopes. Never raises."""
    if frame[:1] != _VERSION_OCTET:
        return []
    try:
        found = _split_regular(frame)
    except UNDECODABLE:
        found = _split_singly(bytes(frame))
    if attachments or not _PAYLOAD_KINDS.issuperset(map(_kind_of, found)):
        return [one for each in found if (one := _with_body(each, attachments))]
    return found


def valid_target(target: object) -> None:
    """Raise `BadRequest` unless an envelope can carry `target`."""
    if not isinstance(target, str) or len(target) > _TARGET_LENGTH_MAX or not (target.isascii() or _is_utf8(target)):
        raise BadRequest(
            f"{target!r:.200} is not a target", hint=f"expected UTF-8 text of at most {_TARGET_LENGTH_MAX} characters"
        )


def pair_of(value: Any) -> tuple[int, int] | None:
    """Parse the (messages, bytes) pair of a window or a grant. Return None if it is malformed."""
    match value:
        case [int(first), int(second)] if first >= 0 and second >= 0:
            return first, second
    return None


def encode_send_options(key: str | bytes | None, priority: int) -> dict[int, Any]:
    """Validate a message's partition key and priority, and return them as meta.

    Raises:
        BadRequest: The key or the priority is invalid.
    """
    if key is None and priority == 0 and type(priority) is int:
        return {}
    # A key of another type, or text that is not UTF-8, gets the size 0, and is refused below.
    size = len(key.encode()) if isinstance(key, str) and _is_utf8(key) else len(key) if isinstance(key, bytes) else 0
    if key is not None and not 0 < size <= _KEY_BYTES_MAX:
        raise BadRequest(f"key={key!r}", hint=f"expected UTF-8 text or bytes of 1 to {_KEY_BYTES_MAX} bytes")
    if type(priority) is not int:
        priority = plain_integer(priority)
    if type(priority) is not int or abs(priority) > _PRIORITY_MAX:
        raise BadRequest(
            f"priority={priority!r}", hint=f"expected a whole number from {-_PRIORITY_MAX} to {_PRIORITY_MAX}"
        )
    meta: dict[int, Any] = {} if key is None else {Meta.PARTITION_KEY: key}
    return meta | {Meta.PRIORITY: priority} if priority else meta


def conflated(send_options: Mapping[int, Any], latest: object) -> dict[int, Any]:
    """Return the meta with a conflation name, which is also the default key.

    Raises:
        BadRequest: `latest` is not a name.
    """
    packed = latest.encode() if isinstance(latest, str) and _is_utf8(latest) else latest
    if not isinstance(packed, bytes) or len(packed) > _KEY_BYTES_MAX:
        raise BadRequest(f"latest={latest!r}", hint=f"expected a name of 1 to {_KEY_BYTES_MAX} bytes")
    return {Meta.PARTITION_KEY: latest, **send_options, Meta.LATEST: latest}


def headers_of(headers: Mapping[str, str] | None) -> Mapping[str, str]:
    """Validate the user's headers, and return them.

    Raises:
        BadRequest: A name or a value is not UTF-8 text.
    """
    if not headers:
        return {}
    try:
        "".join([*headers, *headers.values()]).encode()
    except TypeError:
        key, value = next(it for it in headers.items() if not all(isinstance(text, str) for text in it))
        raise BadRequest(f"header {key!r}: {value!r}", hint="headers are a map from str to str") from None
    except UnicodeEncodeError:
        key, value = next(it for it in headers.items() if not _is_utf8("".join(it)))
        raise BadRequest(f"header {key!r}: {value!r} is not UTF-8", hint="send such bytes in the payload") from None
    return headers


def _is_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def check_depth(packed: bytes) -> None:
    """Raise `ValueError` if an encoded value is nested more than `_DEPTH_MAX` levels deep."""
    unpacker = msgpack.Unpacker(None, max_buffer_size=len(_DEPTH_PADDING) + len(packed))
    unpacker.feed(_DEPTH_PADDING)
    unpacker.feed(packed)
    try:
        unpacker.skip()
    except msgpack.StackError:
        raise ValueError(f"it is nested more than {_DEPTH_MAX} levels deep") from None


def _split_regular(frame: bytes | memoryview) -> list[ReceivedEnvelope]:
    """Split a frame as a node writes it, in one pass. Raise one of `UNDECODABLE` for any other frame."""
    # The unpacker copies what it is fed. The body of a lone envelope is the frame's rest, so a large one needs no copy.
    is_large = len(frame) > LARGE_FRAME_BYTES and frame[1] == _ARRAY_OF_ONE
    fed = frame[:LARGE_FRAME_BYTES] if is_large else bytes(frame)
    unpacker = msgpack.Unpacker(None, max_buffer_size=len(fed), strict_map_key=False, timestamp=3)
    unpacker.feed(fed)
    read_count, skip, position = unpacker.read_array_header, unpacker.skip, unpacker.tell
    heads = zip(unpacker, unpacker, unpacker, unpacker, unpacker, strict=False)  # each step reads five values
    skip()  # the version
    found = []
    for _ in range(read_count()):
        fields = read_count()
        kind, to, number, deadline_ms, meta = next(heads, _NO_HEAD)
        if fields != 6 or type(to) is not str or not type(kind) is type(number) is type(deadline_ms) is int:
            raise ValueError("an irregular envelope")
        meta = meta if type(meta) is dict else {}
        start = position()
        if is_large:
            return [ReceivedEnvelope(kind, to, number, deadline_ms, meta, memoryview(frame)[start:])]
        skip()
        found.append(_new_tuple(ReceivedEnvelope, (kind, to, number, deadline_ms, meta, fed[start : position()])))
    if position() != len(frame):
        raise ValueError("bytes follow the batch")
    return found


def _split_singly(frame: bytes) -> list[ReceivedEnvelope]:
    """Split a frame whose envelopes may be malformed, have other numbers of fields, or be nested deeply."""
    try:
        return [one for each in elements(frame[1:]) if (one := _split_envelope(each))]
    except UNDECODABLE:
        return []  # the frame is not a MessagePack array


def _split_envelope(packed: bytes) -> ReceivedEnvelope | None:
    try:
        *head, body = (elements(packed) + [NIL] * 6)[:6]
        kind, to, number, deadline_ms, meta = (unpack(field, on_ext) for field in head)
    except UNDECODABLE:
        return None
    if type(kind) is not int or type(number or 0) is not int or type(deadline_ms or 0) is not int:
        return None
    to = to if type(to) is str else ""
    return ReceivedEnvelope(kind, to, number or 0, deadline_ms or 0, meta if type(meta) is dict else {}, body)


def _with_body(received: ReceivedEnvelope, attachments: Sequence[bytes]) -> ReceivedEnvelope | None:
    """Give an envelope the form of body that its kind has. Return None if the body is invalid."""
    kind, to, number, deadline_ms, meta, body = received
    if attachments and Meta.ATTACHMENTS in meta and kind not in (Kind.CHUNK, Kind.RUN):
        body = with_attachments(body, meta[Meta.ATTACHMENTS], attachments)
    elif kind in _PAYLOAD_KINDS:
        return received
    try:
        body = body if kind in _PAYLOAD_KINDS else Run(body) if kind == Kind.RUN else plain(body)
    except (BadRequest, ValueError) as error:
        if kind not in (Kind.ERROR, Kind.END):
            return None
        body = to_wire(error)  # the call or stream has failed in any case
    return _new_tuple(ReceivedEnvelope, (kind, to, number, deadline_ms, meta, body))


class _NotPlain(Exception):
    """Aborts msgpack's packing of a value that needs the node's encoder."""


# Creating a packer costs more than packing a small value. A caller removes the packer from this list while it packs,
# because another thread or a signal handler may encode meanwhile.
_idle_packer: Final[list[Any]] = []


def _packed(value: Any, may_note: Callable[[], bool] | None, kind: Any, is_result: bool) -> bytes:
    if type(value) is Encoded:
        return bytes(value)
    if isinstance(value, _PLAIN_CLASSES) or type(value) is _blob_class():
        try:
            packer = _idle_packer.pop()
        except IndexError:
            packer = msgpack.Packer(default=_plain, strict_types=True)
        try:
            packed: bytes = packer.pack(value)
        except _NotPlain:
            pass
        else:
            if len(packed) < _REUSE_BYTES_MAX and not _idle_packer:
                _idle_packer.append(packer)
            return packed
    if may_note is None:
        return _payloads().encode_inline(value)  # type: ignore[no-any-return]
    return _payloads().packed_value(value, may_note, kind, is_result)  # type: ignore[no-any-return]


@functools.cache
def _payloads() -> Any:
    from fdn.messages import payloads  # loads msgspec, which a script with plain values never needs

    return payloads


def _blob_class() -> Any:
    """Return the class of the blobs that a handler receives, or None before the first one."""
    return getattr(sys.modules.get("fdn.messages.blob"), "Blob", None)


def _plain(value: Any) -> Any:
    """Convert a value that msgpack's `strict_types` refuses, or raise `_NotPlain` for the node's encoder."""
    if type(value) is tuple:
        return list(value)
    if isinstance(value, dict) and not hasattr(value, "todense"):  # the node's encoder refuses a sparse matrix
        return dict(value.items())  # a subclass, such as Django's `QueryDict`, may store other values than it shows
    if type(value) is int:
        raise OverflowError("an integer is outside -2**63 to 2**64 - 1; send it as text")
    if type(value) is _blob_class():
        from fdn.messages.blob_reference import EXT_BLOB, pack_reference

        return msgpack.ExtType(EXT_BLOB, pack_reference(value.reference))
    raise _NotPlain
