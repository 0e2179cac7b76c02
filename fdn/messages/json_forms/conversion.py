"""Converts JSON values to the values of fdn's messages. Pure.

JSON has no bytes, numpy arrays, decimals or non-string keys. A handler's signature, a JSON Schema, marks where a value
needs one of these, and the conversion walks the value and the schema together. The receiver's decoder validates
afterwards. A value that fits no schema therefore passes unchanged.

The gateway converts a value whose signature it knows. The typed receiver converts any other (`convert_packed`).

`fdn.messages.json_forms.json_schema` writes the marks. In a request they cause these conversions:

- `contentEncoding`: base64 text becomes bytes.
- `x-array`: nested lists become a numpy array.
- `x-decimal`: a number becomes its text. `WrittenNumber` is a float that remembers its digits.
- `x-key`: a map's keys get their type, so `{"1": "a"}` becomes `{1: "a"}`.
- The type `integer`: a whole float, such as `2.0`, becomes an int.
- The type `number`: the texts `NaN`, `Infinity` and `-Infinity` become floats.
- No type: a number that a float would round is refused.

MessagePack has no integer beyond 64 bits. Such an integer becomes a float if the type is `number`, and is dropped from
a field that the receiver ignores.

The walk skips a container whose union has nothing to convert. A new conversion must therefore also appear in
`_RequestConverter._converts` or `_has_plain_numbers`.
"""

import base64
import collections
import decimal
import functools
import math
import operator
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.messages.encoding import encode_inline
from fdn.messages.json_forms.json_schema import REF, Schema, TypeDescriber, referenced_definitions
from fdn.messages.json_forms.non_finite import NON_FINITE_TEXTS
from fdn.messages.pydantic_models import schemas_in
from fdn.values.arrays import is_array
from fdn.values.json_numbers import WrittenNumber, read_number, refuse_rounded

__all__ = ("SchemaWalker", "convert_packed", "from_json", "is_decimal", "subschemas", "with_floats")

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
_BOUNDS: Final = {
    "minimum": operator.ge,
    "exclusiveMinimum": operator.gt,
    "maximum": operator.le,
    "exclusiveMaximum": operator.lt,
}
_CONVERTED: Final = ("contentEncoding", "x-array", "x-key")  # schema keywords that mark a conversion
_HINT: Final = "send bytes as base64, an array as nested lists of numbers, and a key that is no text as its JSON"
_decode: Final = msgspec.json.Decoder(float_hook=read_number).decode


def from_json(value: Any, schema: Any, definitions: Mapping[str, Schema]) -> Any:
    """Convert a JSON value to the message form of its schema's type. The receiver does all further validation.

    Raises:
        BadRequest: The value cannot be converted to that type.
    """
    try:
        return _RequestConverter(definitions).convert(value, schema, "$")
    except RecursionError:
        raise BadRequest("the body does not fit: its schema refers to itself without end") from None


def convert_packed(packed: Any, decoder: "msgspec.msgpack.Decoder[Any]") -> Any:
    """Convert the MessagePack of a JSON value for the decoder's type. A value that does not fit stays as it is."""
    value = msgspec.msgpack.decode(packed, ext_hook=decoder.ext_hook)
    try:
        return encode_inline(from_json(value, *_schema_of(decoder)))
    except BadRequest:
        return packed


def with_floats(value: Any, decoder: "msgspec.msgpack.Decoder[Any]") -> Any:
    """Return a plain value with a float for each text of NaN or of an infinity, where the decoder takes a float."""
    schema, definitions = _schema_of(decoder)
    return _FloatConverter(definitions).convert(value, schema, "$")


@functools.lru_cache(maxsize=1024)
def _schema_of(decoder: "msgspec.msgpack.Decoder[Any]") -> tuple[Schema, dict[str, Schema]]:
    describer = TypeDescriber()
    return describer.describe(decoder.type), describer.definitions


def subschemas(schema: Any, definitions: Mapping[str, Schema]) -> Iterator[Mapping[str, Any]]:
    """Yield every subschema of `schema`, and of the definitions that it refers to."""
    return schemas_in([schema, *referenced_definitions(schema, collections.defaultdict(dict, definitions)).values()])


class SchemaWalker:
    """The base of the converters: it walks a value and its schema together, and calls `_scalar` on each leaf.

    For a union it takes the member that fits best, as pydantic does.
    """

    _rejects_unknown_fields = True  # whether a closed object with an unknown field is a mismatch

    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        self._definitions = definitions
        self._scores: dict[tuple[int, int], float] = {}
        # A body has many values and few schemas, so the results for a schema are cached by its `id`.
        self._unions: dict[tuple[int, type], tuple[Any, list[Schema]]] = {}
        self._tags: dict[int, list[tuple[str, Schema]]] = {}

    def convert(self, value: Any, schema: Any, path: str) -> Any:
        members = self._members(value, schema)
        if not members or (type(value) is dict and not value):
            return value
        if len(members) > 1:  # the receiver selects a union's member by the object's tag fields
            members = [it for it in members if self._has_tags(value, it)] or members
        chosen = members[0] if len(members) == 1 else max(members, key=lambda it: self._score(value, it))
        if type(value) is dict:
            return self._map(value, chosen, path)
        # a list for a numpy array (`x-array`) is a leaf, which `_scalar` converts whole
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

    def _members(self, value: Any, schema: Any) -> list[Schema]:
        """Return the schema, or each member of a union, that has the value's JSON type."""
        if (key := (id(schema), type(value))) not in self._unions:
            # the entry keeps `schema` alive, so that its `id` is not reused
            self._unions[key] = schema, [it for it in self._flattened(schema) if _admits(it, value)]
        return self._unions[key][1]

    def _flattened(self, schema: Any) -> Iterator[Schema]:
        if not isinstance(schema, dict):
            return
        if "$ref" in schema:
            yield from self._flattened(self._definitions.get(schema["$ref"].removeprefix(REF)))
        elif "anyOf" in schema:
            yield from (it for each in schema["anyOf"] for it in self._flattened(each))
        else:
            yield schema

    def _has_tags(self, value: Any, schema: Schema) -> bool:
        """Return whether an object has only allowed values in the `Literal` fields of the union member `schema`."""
        if (tags := self._tags.get(id(schema))) is None:
            fields = schema.get("properties", {}).items()
            tags = [(name, it) for name, it in fields if isinstance(it, dict) and ("const" in it or "enum" in it)]
            self._tags[id(schema)] = tags
        return type(value) is not dict or all(_is_listed(value[name], it) for name, it in tags if name in value)

    def _score(self, value: Any, schema: Schema) -> float:
        """Return the number of declared fields that a value has, at all depths, or minus infinity for a mismatch."""
        if not _is_listed(value, schema):
            return -math.inf
        if type(value) not in (dict, list):
            # The small penalty makes a float prefer a union's "number" member to its "integer" member.
            return -0.5 if schema.get("type") == "integer" and type(value) is not int else 0.0
        if (key := (id(value), id(schema))) in self._scores:  # memoized: nested unions would take exponential time
            return self._scores[key]
        score = 0.0
        if type(value) is list:
            inner = [(it, _item(schema, at)) for at, it in enumerate(value)]
        elif value.keys() >= {*schema.get("required", ())}:
            inner = [(it, _field(schema, name)) for name, it in value.items()]
            score += len(value.keys() & schema.get("properties", ()))
        else:
            return -math.inf
        for it, part in inner:
            # the schema False forbids the field, and so scores minus infinity; an absent schema scores nothing
            if isinstance(part, dict) or (part is False and self._rejects_unknown_fields):
                score += max([self._score(it, each) for each in self._members(it, part)], default=-math.inf)
        if any(type(it) in (dict, list) for it, _ in inner):
            self._scores[key] = score
        return score


class _FloatConverter(SchemaWalker):
    """Turns the text of NaN or of an infinity into a float, where the schema takes a float and not that text."""

    def _members(self, value: Any, schema: Any) -> list[Schema]:
        members = super()._members(value, schema)
        if not _is_non_finite(value) or any("format" not in it and _is_listed(value, it) for it in members):
            return members
        return [it for it in super()._members(math.nan, schema) if it.get("type") == "number"] or members

    def _scalar(self, value: Any, schema: Schema) -> Any:
        return float(value) if type(value) is str and schema.get("type") == "number" else value


class _RequestConverter(_FloatConverter):
    """Converts a request's JSON to the form that the receiver decodes."""

    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        super().__init__(definitions)
        # the cache of `_converts_nothing`, by the schema's `id`
        self._is_plain: dict[int, bool] = {}

    def convert(self, value: Any, schema: Any, path: str) -> Any:
        members = self._members(value, schema)
        if schema is True or (members and not any("type" in it for it in members)):  # the annotation `Any`
            refuse_rounded(value)
        if type(value) in (dict, list):
            if len(members) > 1 and self._converts_nothing(schema) and _has_plain_numbers(value):
                return value  # no member of the union would change the value
        elif members and "anyOf" in schema and _TYPE_NAMES.get(type(value)) is _NUMBERS:
            # The receiver would read an out-of-bounds number as another member of the union, such as a date in 1970.
            is_outside = not any(_is_within(value, it) for it in members)
            if is_outside and any(map(_takes_numbers, self._flattened(schema))):
                message = f"the body does not fit: a number breaks its constraint - at `{path:.200}`"
                raise BadRequest(message, hint="keep the constraint, or write a time as text")
        return super().convert(value, schema, path)

    def _converts_nothing(self, schema: Schema) -> bool:
        if id(schema) not in self._is_plain:
            self._is_plain[id(schema)] = not any(map(self._converts, subschemas(schema, self._definitions)))
        return self._is_plain[id(schema)]

    def _converts(self, part: Any) -> bool:
        """Return whether a subschema can convert or reject a value, so that the walk cannot skip it."""
        members = [*self._flattened(part)] if isinstance(part.get("anyOf"), list) else []
        is_ambiguous = any(map(_takes_numbers, members)) and any(_admits(it, 0) for it in members)
        return is_ambiguous or is_decimal(part) or any(it in part for it in _CONVERTED)

    def _map(self, value: dict[Any, Any], schema: Schema, path: str) -> dict[Any, Any]:
        if "properties" in schema and "additionalProperties" not in schema:  # the receiver ignores other fields
            value = {name: it for name, it in value.items() if name in schema["properties"] or _is_sendable(it)}
        found = super()._map(value, schema, path)
        if (key := schema.get("x-key")) is None:  # the keys stay text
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
        """Convert the text of a JSON key to a key of the type that `schema` describes."""
        key: Any = text
        # The gateway may have converted the key already, for another subscriber.
        if type(text) is str and not any(self._members(text, schema)):
            try:
                key = int(text) if schema.get("type") == "integer" else _decode(text)
            except ValueError:
                return text  # the receiver's error will name the expected type
        return _hashable(self.convert(key, schema, path), text)

    def _scalar(self, value: Any, schema: Schema) -> Any:
        if type(value) is str and "contentEncoding" in schema:
            return base64.b64decode(value, validate=True)
        if type(value) is list:
            import numpy as np

            if (array := np.array(value)).dtype.kind == "U":  # numpy's kind for text
                array = np.array(_as_floats(value))
            # numpy's kinds for boolean, signed, unsigned and float
            if array.dtype.kind not in "biuf":
                raise ValueError("an array holds more than numbers")
            return array
        if _TYPE_NAMES.get(type(value)) is not _NUMBERS:
            return super()._scalar(value, schema)
        if is_decimal(schema):
            return str(value)
        if schema.get("type") == "integer" and type(value) is not int and value.is_integer():
            # convert through the number's text, because a float would round a large integer
            exact = decimal.Decimal(str(value))
            value = int(exact) if exact == int(exact) else value
        if not _is_sendable(value):
            if schema.get("type") != "number":
                raise ValueError("an integer has more than 64 bits")
            return float(value)
        return value


def _is_non_finite(value: Any) -> bool:
    return type(value) is str and value in NON_FINITE_TEXTS


def _as_floats(value: Any) -> Any:
    """Return nested lists with a float for each text of NaN or of an infinity."""
    if type(value) is list:
        return [*map(_as_floats, value)]
    return float(value) if _is_non_finite(value) else value


def _admits(schema: Schema, value: Any) -> bool:
    """Return whether `schema` allows the JSON type of `value`."""
    listed = schema.get("type")
    return listed is None or any(it in listed for it in _TYPE_NAMES.get(type(value), ("string",)))


def _is_listed(value: Any, schema: Any) -> bool:
    """Return whether `value` satisfies the schema's `enum` or `const`, if it has one."""
    return not isinstance(schema, dict) or value in schema.get("enum", [schema.get("const", value)])


def _is_within(number: Any, schema: Schema) -> bool:
    is_multiple = type(step := schema.get("multipleOf")) is not int or not number % step
    return is_multiple and all(keeps(number, schema[key]) for key, keeps in _BOUNDS.items() if key in schema)


def _takes_numbers(schema: Schema) -> bool:
    """Return whether pydantic's lax mode reads a number as this type, although the schema admits none."""
    return schema.get("type") == "boolean" or schema.get("format") in ("date-time", "date", "time", "duration")


def _has_plain_numbers(value: Any) -> bool:
    """Return whether no schema can change or refuse a number of this value."""
    if type(value) in (dict, list):
        return all(map(_has_plain_numbers, value.values() if type(value) is dict else value))
    if isinstance(value, float):
        return type(value) is float and not value.is_integer()
    return _is_sendable(value) and not _is_non_finite(value)


def _is_sendable(value: Any) -> bool:
    """Return whether all integers in `value` fit into the 64 bits of MessagePack."""
    if type(value) in (dict, list):
        return all(map(_is_sendable, value.values() if type(value) is dict else value))
    return type(value) is not int or -(2**63) <= value < 2**64


def is_decimal(schema: Schema) -> bool:
    """Return whether a schema describes a `Decimal`."""
    return "x-decimal" in schema or schema.get("format") == "decimal"


def _field(schema: Schema, name: Any) -> Any:
    name = schema["x-aliases"].get(name, name) if "x-aliases" in schema else name
    return schema.get("properties", {}).get(name, schema.get("additionalProperties"))


def _item(schema: Schema, at: int) -> Any:
    first = schema.get("prefixItems", ())
    return first[at] if at < len(first) else schema.get("items")


def _hashable(key: Any, text: str) -> Any:
    """Return a converted key in a hashable form: a list becomes a tuple, and a map or an array stays `text`."""
    if isinstance(key, list):
        return tuple(_hashable(it, text) for it in key)
    return text if isinstance(key, dict) or is_array(key) else key
