"""The oracles of `sim values`: equality of values, their JSON form, and an independent schema validator.

This module uses nothing of fdn.
"""

import base64
import dataclasses
import datetime
import decimal
import enum
import functools
import json
import random
import re
import uuid
from collections.abc import Callable, Iterator
from typing import Any, Final

import jsonschema
import msgspec
import pydantic

__all__ = (
    "check_schema",
    "exceeds_64_bits",
    "is_plain",
    "is_same",
    "is_shown",
    "mutated",
    "read",
    "validation_error",
    "write",
)

_ATOMS: Final[tuple[Any, ...]] = (
    None,
    True,
    0,
    -1,
    3,
    2.0,
    0.5,
    2**64,
    -(2**63) - 1,
    "",
    "x",
    "1",
    "1.5",
    "AA==",
    [],
    [1],
    {},
    {"x": 1},
)
_CLOCK: Final = r"\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)?"
_FORMATS: Final = {
    "date": r"\d{4}-\d\d-\d\d",
    "date-time": rf"\d{{4}}-\d\d-\d\dT{_CLOCK}",
    "time": _CLOCK,
    "duration": r"-?P(?=.)(\d+Y)?(\d+D)?(T(\d+H)?(\d+M)?([\d.]+S)?)?",
    "uuid": r"[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}",
    "base64": r"([A-Za-z\d+/]{4})*([A-Za-z\d+/]{2}==|[A-Za-z\d+/]{3}=)?",
}
_READERS: Final[dict[type, Callable[[str], Any]]] = {
    bytes: lambda text: base64.b64decode(text, validate=True),
    decimal.Decimal: decimal.Decimal,
    uuid.UUID: uuid.UUID,
    datetime.datetime: datetime.datetime.fromisoformat,
    datetime.date: datetime.date.fromisoformat,
    datetime.time: datetime.time.fromisoformat,
    datetime.timedelta: pydantic.TypeAdapter(datetime.timedelta).validate_python,
}
write: Final = msgspec.json.Encoder(decimal_format="number").encode
read: Final = json.loads


def _format(validator: Any, name: str, value: Any, schema: Any) -> Iterator[Exception]:
    """Assert the formats, as section 7 of JSON Schema Validation allows. A time may lack its zone."""
    if isinstance(value, str) and name in _FORMATS and not re.fullmatch(_FORMATS[name], value):
        yield jsonschema.ValidationError(f"{value!r} is not {name}")


_Validator: Final = jsonschema.validators.extend(
    jsonschema.Draft202012Validator, {"format": _format, "contentEncoding": _format}
)


def check_schema(schema: Any) -> str:
    """Return why a schema does not fit the meta-schema, or an empty text."""
    try:
        jsonschema.Draft202012Validator.check_schema(schema)
    except jsonschema.SchemaError as error:
        return str(error.message)
    return ""


def validation_error(value: Any, schema: Any) -> str:
    """Return why JSON does not fit a schema, or an empty text."""
    return next((f"{it.message:.200} at {it.json_path}" for it in _Validator(schema).iter_errors(value)), "")


def _fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a record by their names on the wire."""
    if isinstance(value, msgspec.Struct):
        return {it.encode_name: getattr(value, it.name) for it in msgspec.structs.fields(value)}
    if isinstance(value, pydantic.BaseModel):
        return {it.alias or name: getattr(value, name) for name, it in type(value).model_fields.items()}
    if dataclasses.is_dataclass(value):
        return {it.name: getattr(value, it.name) for it in dataclasses.fields(value)}
    return None


def is_same(one: Any, other: Any, *, with_unset: bool = True) -> bool:
    """Whether two values are equal, and have the same classes throughout. Models must have set the same fields."""
    same = functools.partial(is_same, with_unset=with_unset)
    if type(one) is not type(other):
        return False
    if with_unset and isinstance(one, pydantic.BaseModel) and one.model_fields_set != other.model_fields_set:
        return False
    if (fields := _fields(one)) is not None:
        return same(fields, _fields(other))
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other))
    if isinstance(one, dict):
        return _pair_off(one.items(), other.items(), same)
    if isinstance(one, set | frozenset):
        return _pair_off(one, other, same)
    return bool(one == other)


def is_plain(value: Any) -> bool:
    """Whether a value has only the types of MessagePack, whose timestamps are in UTC."""
    if isinstance(value, dict | list | tuple):
        return all(map(is_plain, value.items() if isinstance(value, dict) else value))
    if isinstance(value, datetime.datetime):
        return value.tzinfo is datetime.UTC
    return value is None or isinstance(value, bool | int | float | str | bytes)


def is_shown(value: Any, shown: Any) -> bool:
    """Whether `shown` is the JSON of a value."""
    if isinstance(value, enum.Enum):
        return is_shown(value.value, shown)
    if (fields := _fields(value)) is not None:
        if dataclasses.is_dataclass(value) and isinstance(shown, dict):  # a model around it writes its aliases
            names = {it.alias: name for name, it in getattr(value, "__pydantic_fields__", {}).items()}
            shown = {names.get(key, key): it for key, it in shown.items()}
        config = getattr(value, "__struct_config__", None)
        if config is not None and config.array_like:
            return is_shown(list(fields.values()), shown)
        return is_shown(fields | ({config.tag_field: config.tag} if config and config.tag else {}), shown)
    if isinstance(value, dict):
        return isinstance(shown, dict) and _pair_off(value.items(), shown.items(), _is_entry)
    if isinstance(value, set | frozenset):
        return isinstance(shown, list) and _pair_off(value, shown, is_shown)
    if isinstance(value, list | tuple):
        return isinstance(shown, list) and len(value) == len(shown) and all(map(is_shown, value, shown))
    if isinstance(value, datetime.datetime) and value.tzinfo is not None and not str(shown).endswith("Z"):
        return False
    try:
        return is_same(value, _READERS[type(value)](shown) if type(value) in _READERS else shown)
    except ValueError, TypeError, ArithmeticError:
        return False


def _is_entry(entry: tuple[Any, Any], shown: tuple[str, Any]) -> bool:
    """A key that is no text in JSON stands as its JSON text."""
    try:
        return (is_shown(entry[0], shown[0]) or is_shown(entry[0], read(shown[0]))) and is_shown(entry[1], shown[1])
    except ValueError:
        return False


def _pair_off(ones: Any, others: Any, fits: Callable[[Any, Any], bool]) -> bool:
    return len(ones) == len(others) and all(any(fits(one, other) for other in others) for one in ones)


def mutated(value: Any, rng: random.Random) -> Any:
    """Return JSON with one place replaced, added or removed."""
    if not isinstance(value, dict | list) or not value or rng.random() < 0.1:
        return rng.choice(_ATOMS)
    changed = value.copy()
    place: Any = rng.choice(list(value)) if isinstance(value, dict) else rng.randrange(len(value))
    if (chance := rng.random()) < 0.6:
        changed[place] = mutated(value[place], rng)
    elif chance < 0.75:
        del changed[place]
    elif isinstance(changed, dict):
        changed[rng.choice(("other", "7", "01", "-1", "null"))] = value[place]
    else:
        changed.append(value[place])
    return changed


def exceeds_64_bits(value: Any) -> bool:
    """Whether JSON holds an integer that MessagePack cannot."""
    if isinstance(value, dict | list):
        return any(map(exceeds_64_bits, value.values() if isinstance(value, dict) else value))
    is_whole = isinstance(value, int) or (isinstance(value, decimal.Decimal) and str(value).isdigit())
    return is_whole and not -(2**63) <= value < 2**64
