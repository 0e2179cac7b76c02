"""Typed values of the key-value store. They are JSON, except that `bytes` and `str` are stored as they are.

A value with a codec is the object `{"fdn.codec": NAME, "msgpack": BASE64}`, because JSON would lose types of its form.

Each write decodes its own JSON, and is refused unless the value reads back equal; see `fdn.messages.read_back`.
"""

import base64
import collections
import contextlib
import functools
import math
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, VersionMismatch
from fdn.messages.decodability import HINT, undecodable_class
from fdn.messages.encoding import is_lazy_text
from fdn.messages.payloads import decoder_for, packed_value
from fdn.messages.post_decode import completing
from fdn.messages.pydantic_models import decodable, dump_model, is_model, is_path, load_stored
from fdn.messages.read_back import ChangedValue, change_of, check_read_back, parts_of
from fdn.messages.renamed_fields import HINT as FIELD_HINT
from fdn.messages.renamed_fields import has_defaults, renamed_fields
from fdn.messages.unset_fields import fields_by_key, is_model_instance
from fdn.values.arrays import plain_scalar
from fdn.values.codecs import codec_of
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.raw_values import bytes_of
from fdn.values.type_notes import always_note

__all__ = ("encode_kv_value", "json_of", "kv_value_decoder", "type_of", "without_marks")

_CODEC_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
# A model's unset None is a null behind a tab. Any JSON parser reads a null, and no JSON string holds a raw tab.
# An omitted field would not do, because a reader could not tell it from a field that has been renamed.
_UNSET: Final = b"\tnull"
_UNSET_MEMBER: Final = rb'"(?:[^"\\]|\\.)*+":\tnull'
_UNSET_MEMBERS: Final = re.compile(rb"(?<=\{)(?:%s,?)+|,%s" % (_UNSET_MEMBER, _UNSET_MEMBER))
_CODEC: Final = "fdn.codec"
_DEPTH_MAX: Final = 32  # of the path in a refusal


def encode_kv_value(value: Any, kind: Any, may_omit: bool = False) -> bytes:
    """Return bytes from which `kind` decodes a value that equals `value`.

    Args:
        may_omit: Whether a model's unset fields may be marked, which needs a confirmed upgrade.

    Raises:
        BadRequest: The value cannot be stored as `kind`, or would read back changed.
    """
    decode = _decoder(kind)
    failure: Exception | None = None
    try:
        if kind in (bytes, str):
            decode(data := bytes_of(value))
            return data
        for data in _spellings(value, may_omit):
            try:
                check_read_back(value, decode(data))
            except _CODEC_ERRORS as error:
                failure = failure or next(_non_finite(value, "$"), error)
            else:
                return data
    except _CODEC_ERRORS as error:
        failure = error if kind in (bytes, str) else _unencodable(value, error)
    raise _unstorable(value, kind, failure) from failure


def type_of(value: Any) -> Any:
    """Return the type of a written value. `Box[Decimal](...)` of a generic dataclass remembers its type arguments."""
    return getattr(value, "__orig_class__", type(value))


def json_of(value: Any) -> bytes:
    """Return the JSON of a value with all its fields, for a comparison.

    Raises:
        BadRequest: JSON cannot hold the value.
    """
    try:
        return _encode(value)
    except _CODEC_ERRORS as error:
        raise _unstorable(value, type(value), _unencodable(value, error)) from error


def without_marks(data: bytes) -> bytes:
    """Return a value's JSON without the marks of its unset fields."""
    return data.replace(_UNSET, b"null")


def _unstorable(value: Any, kind: Any, error: Exception | None) -> BadRequest:
    hint = "store a value that fits the annotations; a model's numeric enum keys need IntEnum"
    return BadRequest(
        f"a {type(value).__name__} cannot be stored as {_name(kind)}: {error}",
        hint=error.remedy if isinstance(error, ChangedValue) else hint,
    )


def _unencodable(value: Any, error: Exception) -> Exception:
    """Add the path and the remedy to an error of the encoder, which names neither."""
    if isinstance(error, RecursionError):
        return error
    path, encode = "$", _encode
    for _ in range(_DEPTH_MAX):
        if is_model_instance(value):  # pydantic writes everything within a model
            mode = value.model_config.get("ser_json_bytes", "utf8")
            encode = functools.partial(sys.modules["pydantic_core"].to_jsonable_python, bytes_mode=mode)
        if (found := next((it for it in parts_of(value) if _fails(encode, it[1])), None)) is None:
            break
        path, value = path + found[0], found[1]
    if isinstance(error, UnicodeDecodeError):
        remedy = 'give the model ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")'
        return ChangedValue(path, "holds bytes that are no UTF-8 text", remedy)
    remedy = "use a text or a number as each key" if isinstance(value, Mapping) else "convert it to a plain value"
    return ChangedValue(path, f"cannot be written: {error}", remedy)


def _non_finite(value: Any, path: str, depth: int = 0) -> Iterator[Exception]:
    """Yield the refusal of each NaN and infinity. The decoder only reports the null that JSON has in its place."""
    if isinstance(value, float) and not math.isfinite(value):
        yield change_of(value, None, path)
    for step, part in parts_of(value) if depth < _DEPTH_MAX else ():
        yield from _non_finite(part, path + step, depth + 1)


def _fails(encode: Callable[[Any], Any], value: Any) -> bool:
    with contextlib.suppress(*_CODEC_ERRORS):
        encode(value)
        return False
    return True


def _spellings(value: Any, may_omit: bool) -> Iterator[bytes]:
    """Yield the JSON texts that may stand for a value, the preferred one first.

    1. With a mark on each unset field that is None, so that a partial update erases nothing.
    2. With all fields, because a union may need them to choose its member.
    3. Without all unset fields, because a validator may change a default that it gets as input.
    """
    try:
        plain = _encode_without_models(value)
    except TypeError:
        if may_omit:
            yield _encode_with_marks(value)
        yield _encode(value)
        yield _encode_without_unset(value)
    else:
        yield plain


def kv_value_decoder(kind: Any, *, checks_fields: bool = True) -> Callable[[str, bytes], Any]:
    """Return the function that decodes a key's value as `kind`.

    Raises:
        BadRequest: `kind` cannot be decoded. The returned function raises it for a value that does not match `kind`.
        VersionMismatch: With `checks_fields`, that function raises it if a default would replace a stored field.
    """
    decode = _decoder(kind)
    may_lose = checks_fields and has_defaults(kind)

    def decode_row(key: str, data: bytes) -> Any:
        try:
            value = decode(data)
        except _CODEC_ERRORS as error:
            raise BadRequest(
                f"the value of {key!r} is not a {_name(kind)}: {error}",
                hint="read it without a type, or give new fields a default",
            ) from error
        if may_lose and not _encodes_as(value, data):
            for sentence in renamed_fields(msgspec.json.decode(data), value, kind):
                raise VersionMismatch(f"the value of {key!r} does not fit: {sentence}", hint=FIELD_HINT)
        return value

    return decode_row


def _encodes_as(value: Any, data: bytes) -> bool:
    with contextlib.suppress(Exception):  # a model's serializer may raise anything
        return _encode(value) == without_marks(data)
    return False


def _decoder(kind: Any) -> Callable[[bytes], Any]:
    try:
        return _cached_decoder(kind)
    except TypeError as error:
        raise BadRequest(f"a row cannot have the type {kind!r:.80}: {error}", hint=HINT) from error


@functools.lru_cache(maxsize=1024)
def _cached_decoder(kind: Any) -> Callable[[bytes], Any]:
    clear_after_autoreload(_cached_decoder)
    if kind in (bytes, str):
        return bytes if kind is bytes else bytes.decode
    if (foreign := undecodable_class(kind)) is not None:
        raise TypeError(f"fdn cannot decode {foreign!r}")
    decode_plain = completing(msgspec.json.Decoder(decodable(kind), dec_hook=load_stored)).decode
    decode_coded = completing(msgspec.json.Decoder(decodable(kind), dec_hook=_load_coded)).decode
    omits_unset = has_defaults(kind)

    def decode(data: bytes) -> Any:
        if omits_unset and _UNSET in data:
            data = _UNSET_MEMBERS.sub(b"", data)
        return decode_coded(data) if _CODEC.encode() in data else decode_plain(data)

    return decode


def _load_coded(kind: Any, value: Any) -> Any:
    """Do `load_stored` for JSON that holds values with codecs."""
    return load_stored(kind, _with_coded(value, kind if codec_of(kind) else Any))


def _with_coded(value: Any, kind: Any = Any) -> Any:
    if type(value) is not dict:
        return [*map(_with_coded, value)] if type(value) is list else value
    if _CODEC in value:
        return decoder_for(kind).decode(msgspec.convert(value.get("msgpack"), bytes))
    return {key: _with_coded(it) for key, it in value.items()}


def _to_encodable(value: Any) -> Any:
    return dump_model(value, to_json=_to_scalar) if is_model(type(value)) else _to_scalar(value)


def _to_scalar(value: Any) -> Any:
    if (codec := codec_of(type(value))) is not None:
        return {_CODEC: codec.name, "msgpack": base64.b64encode(packed_value(value, always_note)).decode()}
    if is_path(type(value)) or is_lazy_text(value):
        return str.__str__(str(value))
    if (scalar := plain_scalar(value)) is None:
        raise TypeError(f"JSON cannot hold a {type(value).__name__}")
    return scalar


def _unset_encoder(*, marks: bool) -> Callable[[Any], bytes]:
    """Return an encoder that marks each unset None of a model, or else omits each unset field without a factory."""

    def omit(dump: Any, source: Any) -> Any:
        """Mark or remove these fields in the dump of `source`, in place."""
        parts: Any = ()
        if getattr(type(source), "__pydantic_root_model__", False):
            parts = [(dump, source.root)]
        elif type(dump) is dict and is_model_instance(source):
            fields = fields_by_key(source.__class__)
            given = getattr(source, "__pydantic_fields_set__", None)  # a row from a database may lack it
            for key in dump.keys() & fields.keys():
                name, info = fields[key]
                is_unset = given is not None and name not in given
                if is_unset and marks and info.default is None:
                    dump[key] = msgspec.Raw(_UNSET)
                elif is_unset and not marks and info.default_factory is None:
                    del dump[key]
                else:
                    omit(dump[key], vars(source).get(name))
        elif type(dump) is dict and isinstance(source, Mapping):
            parts = zip(dump.values(), source.values(), strict=False)
        elif type(dump) is dict:
            parts = [(dump.get(it), getattr(source, it, None)) for it in getattr(source, "__dataclass_fields__", ())]
        elif type(dump) is list and isinstance(source, list | tuple | collections.deque):
            parts = zip(dump, source, strict=False)
        for part in parts:
            omit(*part)
        return dump

    return msgspec.json.Encoder(enc_hook=lambda value: omit(_to_encodable(value), value)).encode


def _name(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else repr(kind)


_encode: Final = msgspec.json.Encoder(enc_hook=_to_encodable).encode
_encode_without_models: Final = msgspec.json.Encoder(enc_hook=_to_scalar).encode
_encode_with_marks: Final = _unset_encoder(marks=True)
_encode_without_unset: Final = _unset_encoder(marks=False)
