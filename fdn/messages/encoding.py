"""The one mapping from Python values to MessagePack, for nodes and clients.

msgspec encodes most types itself. This module adds arrays, codecs, paths, pydantic models and plain subclasses.
"""

import array
import contextlib
import datetime
import os
import pathlib
import struct
import sys
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn.messages.pydantic_models import dump_model, is_pydantic_class, reveal_secrets
from fdn.messages.unset_fields import is_model_instance
from fdn.transports.parcel import ATTACHED_BYTES_MIN, EXT_ARRAY
from fdn.values.arrays import canonical_bytes, describe, is_array, plain_scalar
from fdn.values.codecs import codec_of
from fdn.values.unset_marks import UnsetKey

__all__ = (
    "are_equal",
    "array_ext",
    "encode_fields",
    "encode_inline",
    "encoded_parts",
    "field_to_encodable",
    "is_lazy_text",
    "plain_packed",
    "to_encodable",
)

# Each function returns the built-in value of a subclass instance, such as Django's `SafeString`.
_BASES: Final[dict[type, Callable[[Any], Any]]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: bytes,
    bytearray: bytes,
    pathlib.PurePath: str,
}
# A caller removes a packer from this list while it packs, because another thread or a finalizer may encode meanwhile.
_idle_packers: Final[list[tuple[Any, list[Any]]]] = []
_MARK: Final = os.urandom(16)  # it never leaves this process, so no value holds it
_pack_head: Final = struct.Struct(">BI").pack
_EXT_32: Final = 0xC9
_BIN_32: Final = 0xC6


def to_encodable(value: Any) -> Any:
    """The `enc_hook` of all payloads: return a value that msgspec knows.

    Raises:
        TypeError: The value cannot be sent.
    """
    if type(value) is UnsetKey:
        return msgspec.Raw(value.packed)
    if is_model_instance(value):
        return msgspec.Raw(encode_fields(dump_model(value)))
    if is_array(value):
        return array_ext(value)
    if (codec := codec_of(type(value))) is not None:
        return codec.form_of(value)
    if type(value) is array.array:
        return value.tobytes()
    if (scalar := plain_scalar(value)) is not None:
        return scalar
    for base, convert in _BASES.items():
        if isinstance(value, base):
            return convert(value)
    if is_pydantic_class(type(value)):
        if hasattr(value, "get_secret_value"):
            return msgspec.Raw(encode_fields(reveal_secrets(value, marks=True)))
        return sys.modules["pydantic_core"].to_jsonable_python(value)
    if is_lazy_text(value):
        return str.__str__(str(value))
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported{_advice(value)}")


def _advice(value: Any) -> str:
    """Return the end of a refusal, which says what to send instead. It may be empty."""
    if hasattr(type(value), "__arrow_c_stream__"):  # pandas, pyarrow and polars
        return "; send its Arrow IPC stream, as the manual shows under 'Data frames'"
    if isinstance(value, complex):
        return "; send (value.real, value.imag), or a numpy array"
    if isinstance(value, getattr(sys.modules.get("numpy"), "void", ())):
        return "; send value.item(), or a slice of its array"
    if base := next(filter(codec_of, type(value).__mro__), None):
        return f"; only its base {base.__name__} has a codec, so register this class too"
    return "; fdn.register_codec lets a class travel"


def is_lazy_text(value: Any) -> bool:
    """Return whether a value is a lazy text or URL of Django. A lazy value has the methods of its result's class."""
    promise = getattr(sys.modules.get("django.utils.functional"), "Promise", ())
    return isinstance(value, promise) and hasattr(value, "casefold")


def plain_packed(value: Any, may_be_large: bool = False) -> bytes | None:
    """Return the MessagePack of a value of exactly the plain types, or None. A large one may have parts to attach."""
    try:
        pack, others = packer = _idle_packers.pop()
    except IndexError:
        pack, others = packer = _new_packer()
    try:
        packed: bytes = pack(value)
    except ValueError, BufferError, RecursionError:  # msgspec encodes the value, or names its fault
        return None
    if len(packed) >= ATTACHED_BYTES_MIN:  # the packer is dropped, because it keeps its largest buffer
        return packed if may_be_large and not others else None
    if others:
        others.clear()
        _idle_packers.append(packer)
        return None
    _idle_packers.append(packer)
    return packed


def _new_packer() -> tuple[Any, list[Any]]:
    """Return a packing function, and the list in which it collects the values that are not plain."""
    import msgpack  # imported late, for a node's start

    others: list[Any] = []
    return msgpack.Packer(default=others.append, strict_types=True).pack, others


def array_ext(value: Any, attach: Callable[[memoryview], int] | None = None) -> msgspec.msgpack.Ext:
    """Return a numpy array as an extension with its bytes, or with the index that `attach` gives them."""
    dtype, shape, order, octets = describe(value)
    data = canonical_bytes(octets, value.dtype) if attach is None else attach(octets)
    return msgspec.msgpack.Ext(EXT_ARRAY, encode_inline((dtype, shape, order, data)))


def encoded_parts(value: Any) -> list[Any]:
    """Return buffers whose concatenation equals `encode_inline(value)`, which copies a large array three times.

    Each large array is first encoded as a random mark. The result is then cut at the marks, and joined with the arrays.
    """
    arrays: list[tuple[Any, ...]] = []

    def mark(part: Any) -> Any:
        if not is_array(part) or part.nbytes < ATTACHED_BYTES_MIN:
            return to_encodable(part)
        dtype, shape, order, octets = describe(part)
        fields = encode_inline((dtype, shape, order, None))[:-1] + _pack_head(_BIN_32, len(octets))
        head = _pack_head(_EXT_32, len(fields) + len(octets)) + bytes((EXT_ARRAY,))
        arrays.append((head, fields, canonical_bytes(octets, part.dtype)))
        return msgspec.Raw(_MARK)

    first, *rest = msgspec.msgpack.encode(value, enc_hook=mark).split(_MARK)
    return [first, *(it for array, after in zip(arrays, rest, strict=True) for it in (*array, after))]


def are_equal(one: Any, other: Any) -> bool:
    """Return whether two values are equal. NaN equals NaN, and arrays and forms are compared as encoded."""
    try:
        if (codec := codec_of(type(one))) is not None:  # the class may lack `__eq__`
            return isinstance(other, codec.cls) and (
                (one == other) is True or encode_inline(one) == encode_inline(other)
            )
        return bool(one == other) or ("nan" in repr(one).lower() and repr(one) == repr(other))
    except Exception:  # an array has no truth value
        with contextlib.suppress(Exception):
            return encode_inline(one) == encode_inline(other)
    return False


def field_to_encodable(value: Any) -> Any:
    """Do `to_encodable` for a part of a model's dump."""
    if type(value) is UnsetKey:
        return msgspec.Raw(value.packed)
    # pydantic writes a subclass of a time, such as a pandas `Timestamp`, as text that keeps its offset.
    if not isinstance(value, datetime.datetime | datetime.timedelta):
        with contextlib.suppress(TypeError):  # pydantic also knows URLs, paths and IP addresses
            return to_encodable(value)
    return sys.modules["pydantic_core"].to_jsonable_python(value)


encode_inline: Final = msgspec.msgpack.Encoder(enc_hook=to_encodable).encode  # returns one buffer, without attachments
encode_fields: Final = msgspec.msgpack.Encoder(enc_hook=field_to_encodable).encode
