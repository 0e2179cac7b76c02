"""Reads and writes the gateway's JSON bodies. Pure. `fdn.messages.json_forms.conversion` converts their values."""

import decimal
import math
import sys
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Error
from fdn.messages.json_forms.conversion import SchemaWalker, from_json, is_decimal
from fdn.messages.json_forms.json_schema import Schema
from fdn.values.arrays import is_array, listed
from fdn.values.json_numbers import WrittenNumber, read_number
from fdn.warnings.kinds import Warn
from fdn.warnings.values import NUMBER_BECOMES_NULL

__all__ = (
    "from_json",
    "input_of",
    "read_json",
    "rounded_number",
    "with_decimals",
    "write_json",
    "write_reply",
)

_decode: Final = msgspec.json.Decoder(float_hook=read_number).decode


def read_json(body: bytes, nesting_max: int) -> Any:
    """Return the value of a request's body, or None for an empty body.

    Raises:
        BadRequest: The body is not JSON, or is nested too deeply.
    """
    too_deep = BadRequest(f"the body is nested more than {nesting_max} levels deep (gateway.nesting_max)")
    try:
        value = _decode(body) if body.strip() else None
    except RecursionError:
        raise too_deep from None
    except ValueError as error:
        raise BadRequest(f"the body is not JSON: {error}") from None
    level: list[Any] = [value]
    for _ in range(nesting_max + 1):
        if not (containers := [it for it in level if type(it) in (dict, list)]):
            return value
        level = [item for it in containers for item in (it.values() if type(it) is dict else it)]
    raise too_deep


def input_of(signature: Schema, body: Any) -> Any:
    """Return the schema of a request's body. An array may hold the arguments by position."""
    schema = signature.get("input", {})
    # a closed object is taken as a handler's parameters, in their order
    if isinstance(body, list) and schema.get("additionalProperties") is False:
        return {"type": "array", "prefixItems": list(schema["properties"].values())}
    return schema


def with_decimals(value: Any, schema: Any, definitions: Mapping[str, Schema]) -> Any:
    """Return a JSON value in which each number for a `Decimal` is text."""
    return _DecimalConverter(definitions).convert(value, schema, "$")


def rounded_number(value: Any) -> str:
    """Return the text of a number in a request that has more digits than a float holds, or ""."""
    if type(value) in (dict, list):
        return next(filter(None, map(rounded_number, value.values() if type(value) is dict else value)), "")
    if type(value) is not WrittenNumber:
        return ""
    # Some JSON writers give every float 17 digits.
    is_kept = decimal.Decimal(value.text) in map(decimal.Decimal, (repr(float(value)), f"{float(value):.17g}"))
    return "" if is_kept else value.text


def _loses_number(value: Any) -> bool:
    """Return whether a plain value holds NaN or an infinity, which JSON writes as null."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if type(value) in (dict, list):
        return any(map(_loses_number, value.values() if type(value) is dict else value))
    if is_array(value) and value.dtype.names:
        return any(_loses_number(value[name]) for name in value.dtype.names)
    if is_array(value):
        return value.dtype.kind == "f" and not sys.modules["numpy"].isfinite(value).all()
    return type(value) is float and not math.isfinite(value)


def write_reply(value: Any, warn: Warn, place: str) -> bytes:
    """Return the JSON of a result, as `write_json` does, and warn if NaN or an infinity becomes null."""
    written = write_json(value)
    # the cheap test first: without null, no number was lost
    if b"null" in written and _loses_number(value):
        warn(NUMBER_BECOMES_NULL, place, "NaN or an infinity becomes null")
    return written


def write_json(value: Any) -> bytes:
    """Return the JSON of a result.

    Raises:
        Error: JSON cannot hold the value.
    """
    try:
        try:
            return msgspec.json.encode(value, enc_hook=_to_json)
        except TypeError:
            return msgspec.json.encode(_with_text_keys(value), enc_hook=_to_json)
    except (TypeError, ValueError, RecursionError) as error:
        raise Error(f"the result has no form in JSON: {error}", hint="read it with a client") from None


def _to_json(value: Any) -> Any:
    if is_array(value):
        return listed(value)
    if isinstance(value, float):
        return float(value)
    raise TypeError(f"it holds a {type(value).__name__}")


def _with_text_keys(value: Any) -> Any:
    """Replace null, boolean and tuple keys with their JSON text, because msgspec cannot encode such keys."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if isinstance(value, list | tuple):
        return [*map(_with_text_keys, value)]
    if not isinstance(value, dict):
        return value
    keys = (msgspec.json.encode(it).decode() if isinstance(it, bool | tuple | None) else it for it in value)
    if len(found := dict(zip(keys, map(_with_text_keys, value.values()), strict=True))) < len(value):
        raise ValueError("two keys of a map have the same text")
    return found


class _DecimalConverter(SchemaWalker):
    """Turns each number for a `Decimal` into text."""

    def _scalar(self, value: Any, schema: Schema) -> Any:
        return str(value) if isinstance(value, float) and is_decimal(schema) else value
