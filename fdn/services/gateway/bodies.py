"""Reads and writes the gateway's JSON bodies. Pure. `fdn.messages.json_forms.conversion` converts their values."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Error
from fdn.messages.json_forms.conversion import SchemaWalker, from_json, is_decimal
from fdn.messages.json_forms.json_schema import Schema
from fdn.messages.json_forms.non_finite import encode_json
from fdn.values.arrays import is_array, listed
from fdn.values.json_numbers import read_number

__all__ = ("from_json", "input_of", "read_json", "with_decimals", "write_json")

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


def write_json(value: Any) -> bytes:
    """Return the JSON of a result.

    Raises:
        Error: JSON cannot hold the value.
    """
    try:
        try:
            return encode_json(value, _to_json)
        except TypeError:
            return encode_json(_with_text_keys(value), _to_json)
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
