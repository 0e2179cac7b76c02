"""JSON to values and back. JSON lacks bytes, arrays and integer keys, so a signature marks their places. Pure."""

import base64
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Error
from fdn.services.schema.json_schema import REF, Schema
from fdn.values.arrays import is_array

__all__ = ("read_json", "typed", "write_json")

_TYPE_NAMES: Final[dict[type, str]] = {dict: "object", list: "array", str: "string"}


def read_json(body: bytes, nesting_max: int) -> Any:
    """Return the value of a request's body, or None for an empty body.

    Raises:
        BadRequest: The body is not JSON, or is nested too deeply.
    """
    too_deep = BadRequest(f"the body is nested more than {nesting_max} levels deep (gateway.nesting_max)")
    try:
        value = msgspec.json.decode(body) if body.strip() else None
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


def typed(value: Any, schema: Any, definitions: Mapping[str, Schema]) -> Any:
    """Return a JSON value with the bytes, arrays and integer keys of its schema. The receiver checks all else.

    Raises:
        BadRequest: The value cannot stand for such a type.
    """
    try:
        return _typed(value, schema, definitions)
    except (ValueError, OverflowError, RecursionError) as error:
        hint = "send bytes as base64, an array as nested lists of numbers, and an integer key as digits"
        raise BadRequest(f"the body does not fit: {error!s:.200}", hint=hint) from None


def write_json(value: Any) -> bytes:
    """Return the JSON of a result.

    Raises:
        Error: JSON cannot hold the value.
    """
    try:
        return msgspec.json.encode(value, enc_hook=_to_json)
    except (TypeError, ValueError, RecursionError) as error:
        raise Error(f"the result has no form in JSON: {error}", hint="read it with a client") from None


def _to_json(value: Any) -> Any:
    if is_array(value):
        return value.tolist()
    raise TypeError(f"it holds a {type(value).__name__}")


def _typed(value: Any, schema: Any, definitions: Mapping[str, Schema]) -> Any:
    if type(value) not in _TYPE_NAMES or not (schema := _choice(value, schema, definitions)):
        return value
    if type(value) is str:
        return base64.b64decode(value, validate=True) if "contentEncoding" in schema else value
    if type(value) is dict:
        fields, others = schema.get("properties", {}), schema.get("additionalProperties")
        key_of = int if "x-keys" in schema else str
        return {key_of(key): _typed(it, fields.get(key, others), definitions) for key, it in value.items()}
    if "x-array" in schema:
        import numpy as np

        if (array := np.array(value)).dtype.kind not in "biuf":
            raise ValueError("an array holds more than numbers")
        return array
    first = schema.get("prefixItems", ())
    return [
        _typed(it, first[at] if at < len(first) else schema.get("items"), definitions) for at, it in enumerate(value)
    ]


def _choice(value: Any, schema: Any, definitions: Mapping[str, Schema]) -> Schema | None:
    """Return the schema, or the member of a union, that has the value's JSON type and its tag."""
    if not isinstance(schema, dict):
        return None
    if "$ref" in schema:
        return _choice(value, definitions.get(schema["$ref"].removeprefix(REF)), definitions)
    if "anyOf" in schema:
        return next(filter(None, (_choice(value, it, definitions) for it in schema["anyOf"])), None)
    if schema.get("type") != _TYPE_NAMES[type(value)]:
        return None
    tags = {key: it["const"] for key, it in schema.get("properties", {}).items() if "const" in it}
    return schema if all(value.get(key, tag) == tag for key, tag in tags.items()) else None
