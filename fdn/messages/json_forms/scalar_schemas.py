"""The JSON Schema of scalars and map keys. It is the same inside and outside a pydantic model.

MessagePack carries some types natively that JSON lacks. These keywords mark them for the gateway and the stubs:

- `contentEncoding`: bytes.
- `x-decimal`: a number that keeps its digits.
- `x-array`: a numpy array.
- `x-key`: the schema of a map's keys before they become text. `x-keys` marks integer keys.
- `x-encoded`: base64 that travels as text or as bytes.
"""

import enum
import functools
import json
import math
import operator
import re
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

__all__ = ("DECIMAL_PATTERN", "DURATION", "INTEGER", "REF", "Schema", "bytes_of", "choice", "enum_of", "keys_of")

Schema: TypeAlias = dict[str, Any]
REF: Final = "#/$defs/"
INTEGER: Final = {"type": "integer", "minimum": -(2**63), "maximum": 2**64 - 1}
DURATION: Final = {"type": "string", "format": "duration", "not": {"type": "string", "pattern": "^[^T]*[YMW]"}}
DECIMAL_PATTERN: Final = r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,9})?"
_BASE64: Final = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
_JSON_TYPES: Final = {str: "string", int: "integer", bool: "boolean", type(None): "null"}
_KEY_PATTERNS: Final = {
    "integer": "0|-?[1-9][0-9]*",
    "number": r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?",
    "boolean": "true|false",
    "null": "null",
}
_FLAG_BITS_MAX: Final = 8  # the widest Flag for which a schema lists every combination


def bytes_of(length_min: int | None, length_max: int | None) -> Schema:
    """Return the schema of bytes. The length limits are approximate, because base64 encodes three bytes at a time."""
    lengths = {"minLength": length_min, "maxLength": length_max}
    limits = {key: 4 * math.ceil(it / 3) for key, it in lengths.items() if it is not None}
    return {"type": "string", "contentEncoding": "base64", "pattern": _BASE64, **limits}


def choice(values: Iterable[Any]) -> Schema:
    """Return the schema of a fixed set of values."""
    listed = list(values)
    types = {_JSON_TYPES.get(type(it)) for it in listed}
    return {"enum": listed, **({"type": types.pop()} if len(types) == 1 and None not in types else {})}


def enum_of(cls: type[enum.Enum]) -> Schema:
    """Return the schema of an Enum's values. A Flag also has their combinations."""
    if not issubclass(cls, enum.Flag):
        return choice(it.value for it in cls)
    mask = functools.reduce(operator.or_, (it.value for it in cls.__members__.values()), 0)
    is_strict = getattr(cls, "_boundary_", None) is enum.STRICT
    if issubclass(cls, enum.IntFlag) or not is_strict or mask.bit_length() > _FLAG_BITS_MAX:
        return dict(INTEGER)
    return choice(it for it in range(mask + 1) if it & mask == it)


def keys_of(key: Schema, resolve: Callable[[Schema], Schema]) -> Schema:
    """Return the keywords that describe a map's keys. In JSON, a key that is no string is written as its JSON text."""
    if key in ({}, {"type": "string"}):
        return {}
    if key.get("type") != "integer":
        return {"propertyNames": _as_text(key, resolve), "x-key": key}
    if "enum" not in key:
        return {"propertyNames": {"pattern": "^-?[0-9]+$"}, "x-key": key, "x-keys": "integer"}
    return {"propertyNames": {"pattern": f"^({'|'.join(map(_padded, key['enum']))})$"}, "x-key": key}


def _padded(number: int) -> str:
    """Return the pattern of an integer that may have leading zeros."""
    return f"{'-' if number < 0 else ''}0*{abs(number)}" if number else "-?0+"


def _as_text(key: Schema, resolve: Callable[[Schema], Schema]) -> Schema:
    """Return the schema of a key after it has become a JSON property name."""
    key = resolve(key) if "$ref" in key else key
    if "anyOf" in key:
        return {"anyOf": [_as_text(it, resolve) for it in key["anyOf"]]}
    if "enum" in key and key.get("type") != "string":
        return {"enum": [it if isinstance(it, str) else json.dumps(it) for it in key["enum"]]}
    is_text = "string" in key.get("type", "string")
    return key | {"type": "string"} if is_text else {"pattern": f"^({_pattern(key)})$"}


def _pattern(key: Schema) -> str:
    if "const" in key:
        return re.escape(json.dumps(key["const"]))
    if "prefixItems" in key:
        return r"\[" + ", ?".join(f"({_pattern(it)})" for it in key["prefixItems"]) + r"\]"
    return _KEY_PATTERNS.get(str(key.get("type")), ".*")
