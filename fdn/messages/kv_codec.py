"""Typed values of the key-value store. They are JSON, except that `bytes` and `str` are stored as they are."""

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.messages.decodability import HINT, undecodable_class
from fdn.messages.encoding import is_lazy_text
from fdn.messages.lossy_values import may_differ, stored_changes
from fdn.messages.post_decode import completing
from fdn.messages.pydantic_models import decodable, dump_model, is_model, is_path, load_stored
from fdn.messages.renamed_fields import renamed_fields
from fdn.values.arrays import plain_scalar
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.raw_values import bytes_of
from fdn.warnings.kinds import Warn
from fdn.warnings.state import KEY_FIELD_RENAMED

__all__ = ("encode_kv_value", "kv_value_decoder")

_CODEC_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)


def encode_kv_value(value: Any, kind: Any, warn: Warn | None = None) -> bytes:
    """Return the bytes of a value. They are decoded once as `kind`, so that no writer stores what no reader accepts.

    Args:
        warn: Gets a warning for each model that a reader does not get back unchanged.

    Raises:
        BadRequest: The value cannot be stored as `kind`.
    """
    decode = _decoder(kind)
    try:
        data = bytes_of(value) if kind in (bytes, str) else _encode(value)
        decoded = decode(data)
        if b"null" in data and kind not in (bytes, str):
            _check_finite(msgspec.to_builtins(value, enc_hook=_to_encodable))
    except _CODEC_ERRORS as error:
        raise BadRequest(
            f"a {type(value).__name__} cannot be stored as {_name(kind)}: {error}",
            hint="store a value that fits the annotations; JSON holds no NaN and no infinity",
        ) from error
    if warn is not None:
        for change in stored_changes(value, "a key", is_equal=not may_differ(value, decoded, b"")):
            warn(*change)
    return data


def kv_value_decoder(kind: Any, warn: Warn | None = None) -> Callable[[str, bytes], Any]:
    """Return the function that decodes a key's value as `kind`. `warn` gets a field that seems renamed.

    Raises:
        BadRequest: `kind` cannot be decoded. The returned function raises it for a value that does not match `kind`.
    """
    decode = _decoder(kind)

    def decode_row(key: str, data: bytes) -> Any:
        try:
            value = decode(data)
        except _CODEC_ERRORS as error:
            raise BadRequest(
                f"the value of {key!r} is not a {_name(kind)}: {error}",
                hint="read it without a type, or give new fields a default",
            ) from error
        if warn is not None and kind not in (bytes, str, dict, Any) and b"{" in data:
            _report_renaming(data, value, warn)
        return value

    return decode_row


def _report_renaming(data: bytes, value: Any, warn: Warn) -> None:
    with contextlib.suppress(Exception):  # a model's serializer may raise anything, and the read has succeeded
        if _encode(value) != data and (found := next(renamed_fields(msgspec.json.decode(data), value), None)):
            kind, detail = found
            warn(KEY_FIELD_RENAMED, f"a key of the type {_name(kind)}", detail)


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
    return completing(msgspec.json.Decoder(decodable(kind), dec_hook=load_stored)).decode


def _to_encodable(value: Any) -> Any:
    if is_model(type(value)):
        return dump_model(value, for_json=True)
    if is_path(type(value)) or is_lazy_text(value):
        return str.__str__(str(value))
    if (scalar := plain_scalar(value)) is None:
        raise TypeError(f"JSON cannot hold a {type(value).__name__}")
    return scalar


def _check_finite(value: Any) -> None:
    """Raise `ValueError` for NaN and infinity. JSON writes them as null, which an optional field would accept."""
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"it holds {value}")
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            _check_finite(item)


def _name(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else repr(kind)


_encode: Final = msgspec.json.Encoder(enc_hook=_to_encodable).encode
