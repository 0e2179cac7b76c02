"""JSON to values and back. JSON lacks bytes, arrays, decimals and most keys; a signature marks their places. Pure."""

import base64
import decimal
import math
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Error
from fdn.services.schema.json_schema import REF, Schema
from fdn.values.arrays import is_array
from fdn.values.json_numbers import WrittenNumber, read_number

__all__ = ("input_of", "read_json", "shown", "typed", "with_decimals", "write_json")

_NUMBERS: Final = ("number", "integer")
_TYPE_NAMES: Final[dict[type, tuple[str, ...]]] = {
    dict: ("object",),
    list: ("array",),
    str: ("string",),
    bytes: ("string",),
    bool: ("boolean",),
    type(None): ("null",),
    int: _NUMBERS,
    float: _NUMBERS,
    WrittenNumber: _NUMBERS,
}
_HINT: Final = "send bytes as base64, an array as nested lists of numbers, and a key that is no text as its JSON"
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
    if isinstance(body, list) and schema.get("additionalProperties") is False:
        return {"type": "array", "prefixItems": list(schema["properties"].values())}
    return schema


def typed(value: Any, schema: Any, definitions: Mapping[str, Schema]) -> Any:
    """Return a JSON value in the form that its schema's type has in a message. The receiver checks all else.

    Raises:
        BadRequest: The value cannot stand for such a type.
    """
    try:
        return _Reader(definitions).convert(value, schema, "$")
    except RecursionError:
        raise BadRequest("the body does not fit: its schema refers to itself without end") from None


def shown(value: Any, schema: Any, definitions: Mapping[str, Schema]) -> Any:
    """Return a result in which the bytes that a pydantic model has written as base64 are text."""
    return _Shower(definitions).convert(value, schema, "$")


def with_decimals(value: Any, schema: Any, definitions: Mapping[str, Schema]) -> Any:
    """Return a JSON value in which each number for a `Decimal` is text."""
    return _Decimals(definitions).convert(value, schema, "$")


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
        return value.tolist()
    if isinstance(value, float):
        return float(value)
    raise TypeError(f"it holds a {type(value).__name__}")


def _with_text_keys(value: Any) -> Any:
    """Msgspec writes no key that is null, a boolean or an array."""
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


class _Walk:
    """Follows a value and its schema. Of a union, it takes the member that fits best, as pydantic does."""

    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        self._definitions = definitions
        self._scores: dict[tuple[int, int], float] = {}

    def convert(self, value: Any, schema: Any, path: str) -> Any:
        members = [*self._members(value, schema)]
        if not members:
            return value
        chosen = members[0]
        if len(members) > 1:
            chosen = max(members, key=lambda it: (self._score(value, it), _has_tags(value, it)))
        if type(value) is dict:
            return self._map(value, chosen, path)
        if type(value) is list and "x-array" not in chosen:
            return self._list(value, chosen, path)
        try:
            return self._scalar(value, chosen)
        except (ValueError, ArithmeticError) as error:
            raise BadRequest(f"the body does not fit: {error!s:.200} - at `{path:.200}`", hint=_HINT) from None

    def _map(self, value: dict[Any, Any], schema: Schema, path: str) -> dict[Any, Any]:
        return {key: self.convert(it, _field(schema, key), f"{path}.{key}") for key, it in value.items()}

    def _list(self, value: list[Any], schema: Schema, path: str) -> list[Any]:
        return [self.convert(it, _item(schema, at), f"{path}[{at}]") for at, it in enumerate(value)]

    def _scalar(self, value: Any, schema: Schema) -> Any:
        raise NotImplementedError

    def _members(self, value: Any, schema: Any) -> Iterator[Schema]:
        """Yield the schema, or each member of a union, that has the value's JSON type."""
        if not isinstance(schema, dict):
            return
        if "$ref" in schema:
            yield from self._members(value, self._definitions.get(schema["$ref"].removeprefix(REF)))
        elif "anyOf" in schema:
            yield from (it for each in schema["anyOf"] for it in self._members(value, each))
        elif _admits(schema, value):
            yield schema

    def _score(self, value: Any, schema: Schema) -> float:
        """Return the number of declared fields that a value has, at all depths, or minus infinity for a misfit."""
        if (key := (id(value), id(schema))) not in self._scores:  # nested unions would take exponential time
            inner: list[tuple[Any, Any]] = []
            score = 0.0 if _is_listed(value, schema) else -math.inf
            if type(value) is dict:
                inner = [(it, _field(schema, name)) for name, it in value.items()]
                fits = value.keys() >= {*schema.get("required", ())} and all(it is not False for _, it in inner)
                score += len(value.keys() & schema.get("properties", ())) if fits else -math.inf
            elif type(value) is list:
                inner = [(it, _item(schema, at)) for at, it in enumerate(value)]
            elif schema.get("type") == "integer" and type(value) is not int:
                score -= 0.5
            for it, part in inner:
                if isinstance(part, dict):
                    score += max((self._score(it, each) for each in self._members(it, part)), default=-math.inf)
            self._scores[key] = score
        return self._scores[key]


class _Reader(_Walk):
    def _map(self, value: dict[Any, Any], schema: Schema, path: str) -> dict[Any, Any]:
        if "properties" in schema and "additionalProperties" not in schema:  # the receiver ignores other fields
            value = {name: it for name, it in value.items() if name in schema["properties"] or _is_sendable(it)}
        found = super()._map(value, schema, path)
        if (key := schema.get("x-key", "x-keys" in schema and {"type": "integer"})) is False:
            return found
        keyed = {self._key(name, key, f"{path}.{name}"): it for name, it in found.items()}
        if len(keyed) < len(found):
            raise BadRequest(f"the body does not fit: two keys have the same value - at `{path:.200}`")
        return keyed

    def _list(self, value: list[Any], schema: Schema, path: str) -> list[Any]:
        if "prefixItems" in schema and "items" not in schema:  # the receiver ignores further items
            value = [it if at < len(schema["prefixItems"]) or _is_sendable(it) else None for at, it in enumerate(value)]
        return super()._list(value, schema, path)

    def _key(self, text: str, schema: Schema, path: str) -> Any:
        key: Any = text
        if not any(self._members(text, schema)):
            try:
                key = int(text) if schema.get("type") == "integer" else _decode(text)
            except ValueError:
                return text  # the receiver names the type that it expects
        return _hashable(self.convert(key, schema, path), text)

    def _scalar(self, value: Any, schema: Schema) -> Any:
        if type(value) is str:
            return base64.b64decode(value, validate=True) if "contentEncoding" in schema else value
        if type(value) is list:
            import numpy as np

            if (array := np.array(value)).dtype.kind not in "biuf":
                raise ValueError("an array holds more than numbers")
            return array
        if _TYPE_NAMES[type(value)] is not _NUMBERS:
            return value
        if _is_decimal(schema):
            return str(value)
        if schema.get("type") == "integer" and type(value) is not int and value.is_integer():
            exact = decimal.Decimal(str(value))
            value = int(exact) if exact == int(exact) else value
        if not _is_sendable(value):
            if schema.get("type") != "number":
                raise ValueError("an integer has more than 64 bits")
            return float(value)
        return value


class _Shower(_Walk):
    def _scalar(self, value: Any, schema: Schema) -> Any:
        return value.decode() if type(value) is bytes and schema.get("format") in ("base64", "base64url") else value


class _Decimals(_Walk):
    def _scalar(self, value: Any, schema: Schema) -> Any:
        return str(value) if isinstance(value, float) and _is_decimal(schema) else value


def _admits(schema: Schema, value: Any) -> bool:
    is_decimal = schema.get("format") == "decimal"  # for which an earlier release lists only text
    listed = ("string", "number") if is_decimal else schema.get("type")
    return listed is None or any(it in listed for it in _TYPE_NAMES.get(type(value), ("string",)))


def _is_listed(value: Any, schema: Any) -> bool:
    return not isinstance(schema, dict) or value in schema.get("enum", [schema.get("const", value)])


def _has_tags(value: Any, schema: Schema) -> bool:
    """Return whether an object names this member of a union, so that the receiver will judge it as that."""
    return type(value) is not dict or all(_is_listed(it, _field(schema, name)) for name, it in value.items())


def _is_sendable(value: Any) -> bool:
    if type(value) in (dict, list):
        return all(map(_is_sendable, value.values() if type(value) is dict else value))
    return type(value) is not int or -(2**63) <= value < 2**64


def _is_decimal(schema: Schema) -> bool:
    return "x-decimal" in schema or schema.get("format") == "decimal"


def _field(schema: Schema, name: Any) -> Any:
    return schema.get("properties", {}).get(name, schema.get("additionalProperties"))


def _item(schema: Schema, at: int) -> Any:
    first = schema.get("prefixItems", ())
    return first[at] if at < len(first) else schema.get("items")


def _hashable(key: Any, text: str) -> Any:
    if isinstance(key, list):
        return tuple(_hashable(it, text) for it in key)
    return text if isinstance(key, dict) or is_array(key) else key
