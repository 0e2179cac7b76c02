"""Payloads: from Python values to the body of an envelope and back, typed where the handler is typed.

A payload is anything that MessagePack holds, a dataclass, a `msgspec.Struct`, a pydantic model, a numpy array, or a
value with a codec. There is no pickle. Large buffers and arrays travel beside it (`fdn.messages.attachments`).
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import msgspec

from fdn.errors import BadRequest
from fdn.messages.attachments import TooLarge, encode_hook, pack, unpack
from fdn.messages.decodability import HINT, undecodable_class
from fdn.messages.encoding import encode_inline, encoded_parts, plain_packed
from fdn.messages.expectations import ANYTHING, Unfit, expectation_of
from fdn.messages.typed_decoder import PLAIN, decoder_of
from fdn.messages.value_notes import describer_of, note_of
from fdn.transports.buffer_ownership import owned_parcel
from fdn.transports.parcel import ATTACHED_BYTES_MIN, Body, Parcel
from fdn.transports.wire.envelope import NIL, Envelope
from fdn.values import annotations
from fdn.values.argument_notes import Arguments
from fdn.values.arrays import is_array
from fdn.values.codecs import Forms, known_forms
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.type_notes import Note, always_note, note_head, with_note

__all__ = (
    "DECODE_ERRORS",
    "PLAIN",
    "coded_copy",
    "decode",
    "decode_masked",
    "decoder_for",
    "decoder_of",
    "encode",
    "encode_inline",
    "encode_value",
    "event_decoder",
    "is_async_handler",
    "open_parcel",
    "packed_value",
    "prepare_local_delivery",
    "received_form",
    "validation_error",
    "wire_size",
)

_encoder = msgspec.msgpack.Encoder(enc_hook=encode_hook)
# The types whose last value had large parts. Their values are searched for parts first, because encoding would copy the
# parts.
_bulky: set[type] = set()
_BULKY_MAX = 1024
_UNENCODABLE = (TypeError, OverflowError, ValueError, RecursionError, NotImplementedError)
# The errors of decoding bytes that do not match the type. `MsgspecError` is a ValueError, and so is bad UTF-8.
DECODE_ERRORS = (ValueError, RecursionError)


def encode(value: object) -> Any:
    """Return the envelope body that carries `value`.

    Bytes and None are not encoded. Other values are encoded now, so that later changes do not reach the receiver. Large
    parts become the attachments of a `Parcel`.

    Raises:
        BadRequest: The value holds something that MessagePack does not know.
    """
    if type(value) is bytes:
        return value if len(value) < ATTACHED_BYTES_MIN else Parcel.of_buffer(value)
    kind = type(value)
    if value is None or kind is msgspec.Raw or kind is Parcel:
        return value
    if kind in _bulky:
        return _encode_parts(value)
    try:
        body = msgspec.Raw(_encoder.encode(value))
    # `encode_hook` raises `TooLarge` for a large array, and msgspec `BufferError` for a view that is not contiguous.
    except TooLarge, BufferError:
        return _encode_parts(value)
    except _UNENCODABLE as error:
        raise _unsendable(value, error) from error
    return body if len(body) < ATTACHED_BYTES_MIN else _encode_parts(value)


def encode_value(value: Any, may_note: Callable[[], bool], kind: Any = Any, is_result: bool = False) -> Any:
    """Do `encode` for a user's value, which arrives equal or is refused.

    Args:
        may_note: Returns whether every node reads notes. It is asked only for a value that has one.
        kind: The receiver's annotation, if the sender knows it.
        is_result: Whether the value is the result of work that is done. Its Python reader then gets the refusal, so
            that the gateway can still show the declared fields.

    Raises:
        BadRequest: The value cannot be encoded, or cannot arrive equal.
    """
    cls: Any = type(value)
    if cls is bytes and len(value) < ATTACHED_BYTES_MIN:
        return value
    if (cls is dict or cls is list) and cls not in _bulky and (packed := plain_packed(value)) is not None:
        return msgspec.Raw(packed)
    if cls is Arguments:
        body = received_form(encode_value(value.value, may_note, value.kind))
        if type(body) is Parcel:
            return Parcel(msgspec.Raw(value.noted(body.body, may_note)), body.attachments)
        return msgspec.Raw(value.noted(body, may_note))
    if (describe := describer_of(cls, kind is Any or kind is cls)) is None:
        return encode(value)
    forms: Forms = {}
    outer = known_forms.set(forms)
    try:
        try:
            note = describe(value, ANYTHING if kind is Any else expectation_of(kind))
        except _UNENCODABLE as error:
            if not (is_result and isinstance(error, Unfit)):
                raise _unsendable(value, error) from error
            note = error.note
        body = encode(value)
    finally:
        known_forms.reset(outer)
    if note is None or not _may_note(may_note, forms):
        return body
    if type(body) is Parcel:
        return Parcel(msgspec.Raw(with_note(body.body, note)), body.attachments)
    return msgspec.Raw(with_note(body, note))


def packed_value(value: object, may_note: Callable[[], bool], kind: Any = Any, is_result: bool = False) -> bytes:
    """Do `encode_value` into one buffer, without attachments.

    Raises:
        TypeError, ValueError, OverflowError, RecursionError: The value cannot be encoded, or cannot arrive equal.
    """
    cls: Any = type(value)
    if describer_of(cls, kind is Any or kind is cls) is None:
        return encode_inline(value)
    forms: Forms = {}
    outer = known_forms.set(forms)
    try:
        note = note_of(value, kind, is_result)
        if forms or is_array(value):
            return _spliced(value, note if note is not None and _may_note(may_note, forms) else None)
    finally:
        known_forms.reset(outer)
    packed = encode_inline(value)
    return packed if note is None or not may_note() else with_note(packed, note)


def _spliced(value: object, note: Note) -> bytes:
    parts = encoded_parts(value)
    return b"".join(parts if note is None else (note_head(note, sum(map(len, parts))), *parts))


def _may_note(may_note: Callable[[], bool], forms: Forms) -> bool:
    """Return whether to write a note. Refuse a value with a codec, if its receiver would get the bare form."""
    if may_note():
        return True
    for value, _ in forms.values():
        raise BadRequest(
            f"a {type(value).__name__} cannot be sent before the cluster has confirmed this version",
            hint="finish the upgrade; `fdn upgrade status` shows what is missing",
        )
    return False


def coded_copy(value: Any) -> Any:
    """Return the copy of a value with a codec that a receiver would get, or raise `BadRequest`."""
    body = received_form(encode_value(value, always_note))
    return decode(owned_parcel(body) if type(body) is Parcel else body)


def _encode_parts(value: object) -> Any:
    kind = type(value)
    try:
        body = pack(value)
    except _UNENCODABLE as error:
        raise _unsendable(value, error) from error
    if type(body) is Parcel:
        if len(_bulky) < _BULKY_MAX:
            _bulky.add(kind)
    elif len(body) < ATTACHED_BYTES_MIN:
        _bulky.discard(kind)
    return body


def _unsendable(value: object, error: Exception) -> BadRequest:
    if isinstance(error, Unfit):
        return BadRequest(f"{type(value).__name__} cannot be sent: {error.finding}", hint=error.remedy)
    advice = "; send a larger integer as text" if isinstance(error, OverflowError) else ""
    return BadRequest(
        f"{type(value).__name__} cannot be sent: {error}{advice}",
        hint="send plain values, dataclasses, msgspec.Structs or pydantic models; convert other objects first",
    )


def received_form(body: Any) -> Body:
    """Convert a body from `encode` into the form in which a receiver gets it."""
    if type(body) is msgspec.Raw or type(body) is Parcel:
        return body
    if type(body) is bytes and len(body) >= ATTACHED_BYTES_MIN:
        return Parcel.of_buffer(body)
    return msgspec.Raw(_encoder.encode(body))


def prepare_local_delivery(envelope: Envelope) -> None:
    """Convert an envelope for a receiver on this node, in place, into the form that a remote receiver would get.

    An envelope with attachments gets a `meta`, as it would there, so code for messages without `meta` never meets
    attachments. It gets its own buffers, because its handler may keep them while the sender refills its memory.
    """
    body = envelope.body = NIL if envelope.body is None else received_form(envelope.body)
    if type(body) is Parcel:
        envelope.meta = envelope.meta or {}
        envelope.body = owned_parcel(body)


def wire_size(body: Any) -> int:
    """Return the bytes that a body from `encode` takes on the wire."""
    if body is None:
        return 1
    size = len(body)
    if type(body) is not bytes:
        return size
    return size + (2 if size < 1 << 8 else 3)  # the header of a MessagePack bin; larger ones are parcels


def decode(body: Body, decoder: "msgspec.msgpack.Decoder[Any]" = PLAIN) -> Any:
    """Decode a body, and validate it against the decoder's type.

    Raises:
        BadRequest: The body does not match the type.
    """
    try:
        return decoder.decode(body) if type(body) is not Parcel else open_parcel(body, decoder)
    except DECODE_ERRORS as error:
        raise validation_error(error) from error


def decode_masked(body: Body) -> Any:
    """Decode a body, with each marked secret masked.

    Raises:
        BadRequest: The body cannot be decoded.
    """
    from fdn.values.secret_marks import masked  # imported late: only the gateway and the displays need it

    try:
        if type(body) is Parcel:
            return decode(Parcel(msgspec.Raw(masked(body.body)), body.attachments))
        return decode(masked(body))
    except ValueError as error:
        raise validation_error(error) from error


def open_parcel(parcel: Parcel, decoder: "msgspec.msgpack.Decoder[Any]") -> Any:
    """Return the value of a body with attachments, or the body itself if the decoder leaves it encoded.

    Raises:
        ValueError, RecursionError: The body does not match the type.
    """
    if decoder.type is msgspec.Raw:
        return parcel
    try:
        return unpack(parcel, decoder)
    except (TypeError, OverflowError, ImportError) as error:
        raise ValueError(str(error)) from error


@functools.lru_cache(maxsize=1024)
def decoder_for(
    returns: Any, *, checks: bool = False, selects: bool = False, may_note: Callable[[], bool] = always_note
) -> "msgspec.msgpack.Decoder[Any]":
    """Return the cached decoder for the type that a caller passes as `returns=`.

    Raises:
        BadRequest: MessagePack cannot hold such a type.
    """
    clear_after_autoreload(decoder_for)
    try:
        if (foreign := undecodable_class(kind := annotations.resolved(returns, {}))) is not None:
            raise TypeError(f"fdn cannot decode the class {foreign.__qualname__}")
        return decoder_of(kind, checks=checks, selects=selects, may_note=may_note)
    except TypeError as error:
        raise BadRequest(f"returns={returns!r}: {error}", hint=HINT) from error


def event_decoder(kind: Any, may_note: Callable[[], bool]) -> "msgspec.msgpack.Decoder[Any]":
    """Do `decoder_for` for the `payload=` of a live subscription, without a cache that would keep `may_note` alive."""
    return decoder_for.__wrapped__(kind, checks=True, selects=True, may_note=may_note)


def validation_error(error: Exception) -> BadRequest:
    """Convert a payload's decoding error into the error for its sender."""
    # msgspec names every extension of MessagePack `ext`.
    reason = str(error).replace("got `ext`", "got a numpy array, a blob or another extension")
    advice = "" if reason == str(error) else "; send array.tolist(), or annotate numpy.ndarray"
    return BadRequest(f"payload does not fit: {reason}", hint=f"compare it with the handler's annotations{advice}")


def is_async_handler(function: Callable[..., Any]) -> bool:
    """Whether a handler is an `async def`, or has the mark that mocks and adapters set for asyncio."""
    # a fast path, because this runs for each step
    if inspect.isfunction(function) and function.__code__.co_flags & inspect.CO_COROUTINE:
        return True
    # asyncio's mark is a bare `object()`. The exact type test excludes the attributes that a mock invents.
    return inspect.iscoroutinefunction(function) or type(getattr(function, "_is_coroutine", None)) is object
