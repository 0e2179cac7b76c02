"""Refusal of a stored record that has a field which its class lacks, and lacks one which the class declares.

The new field would start from its default. That is right after an unrelated change, and loses a value after a renaming.
A class that reads only some fields on purpose says so with `__fdn_partial__ = True`.

An `array_like` Struct stores no names, so a short array does not show where its class has gained a field.
"""

import collections
import contextlib
import dataclasses
import functools
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import VersionMismatch
from fdn.messages.encoding import encode_inline
from fdn.messages.payloads import PLAIN
from fdn.messages.type_descriptions import describe, types_in
from fdn.values.type_notes import without_notes

__all__ = ("HINT", "check_fields", "has_defaults", "renamed_fields")

HINT: Final = (
    "keep the stored name, as the new field's alias or as a field beside it; "
    "a class that omits fields on purpose sets `__fdn_partial__ = True`"
)


def has_defaults(kind: Any) -> bool:
    """Return whether a type may hold a record with a default. Only such a record hides a renamed field."""
    try:
        return _has_defaults(kind)
    except TypeError:  # the type is not hashable
        return _has_defaults.__wrapped__(kind)


@functools.lru_cache(maxsize=1024)
def _has_defaults(kind: Any) -> bool:
    return any(
        hasattr(getattr(it, "cls", None), "model_fields")
        or not all(field.required for field in getattr(it, "fields", ()))
        for it in types_in(describe(kind))
    )


def check_fields(packed: bytes, value: Any, kind: Any = Any) -> None:
    """Raise `VersionMismatch` if `value`, which was just decoded as `kind` from MessagePack, has lost a field."""
    with contextlib.suppress(Exception):  # a model's serializer may raise anything
        if encode_inline(value) == packed:
            return
    for sentence in renamed_fields(PLAIN.decode(without_notes(packed)), value, kind):
        raise VersionMismatch(sentence, hint=HINT)


def renamed_fields(stored: Any, value: Any, kind: Any = Any) -> Iterator[str]:
    """Yield a sentence for each such record in `value`, which was decoded as `kind` from the plain value `stored`."""
    pairs: Any = ()
    if getattr(type(value), "__pydantic_root_model__", False):
        pairs = [(stored, value.root)]
    elif isinstance(stored, list) and isinstance(value, msgspec.Struct):
        stored = stored[value.__struct_config__.tag is not None :]
        yield from _shift(type(value), len(stored))
        pairs = zip(stored, msgspec.structs.astuple(value), strict=False)
    elif isinstance(stored, list) and isinstance(value, list | tuple | collections.deque):
        pairs = zip(stored, value, strict=False)
    elif isinstance(stored, dict) and isinstance(value, dict):
        # A TypedDict's value does not know its class, so each one in `kind` that has these keys is a candidate.
        for it in types_in(describe(kind)) if len(value) < len(stored) else ():
            if isinstance(it, msgspec.inspect.TypedDictType):
                names = [field.name for field in it.fields]
                if value.keys() == stored.keys() & names:
                    yield from _loss(it.cls, stored.keys() - names, [name for name in names if name not in stored])
        pairs = ((stored.get(key, stored.get(str(key))), it) for key, it in value.items())
    elif isinstance(stored, dict) and (fields := _fields_of(value)):
        keys = _aliases_of(value) | fields
        # A model's validator may have read a former name.
        given = {*getattr(value, "model_fields_set", ()), *(keys[it] for it in stored if it in keys)}
        defaulted = [key for key, attribute in fields.items() if attribute not in given]
        yield from _loss(type(value), stored.keys() - keys.keys() - _other_keys(value), defaulted)
        pairs = ((stored.get(key), getattr(value, attribute, None)) for key, attribute in keys.items())
    for plain, typed in pairs:
        if isinstance(plain, dict | list):
            yield from renamed_fields(plain, typed, kind)


def _loss(record: type, unknown: Collection[Any], defaulted: Sequence[str]) -> Iterator[str]:
    if unknown and defaulted and not getattr(record, "__fdn_partial__", False):
        lost = min(map(str, unknown))
        yield f"{record.__name__} lacks the stored field {lost}, and {defaulted[0]} would get its default"


def _shift(record: type[msgspec.Struct], count: int) -> Iterator[str]:
    """Yield a sentence if an array of `count` values lacks a field, and a new one may have taken its neighbour's value.

    A new field has a default, so that needs a stored value at the place of such a field.
    """
    fields = record.__struct_fields__
    is_exempt = record.__struct_config__.omit_defaults or getattr(record, "__fdn_partial__", False)
    if not is_exempt and len(fields) - len(record.__struct_defaults__) < count < len(fields):
        yield (
            f"the stored array has {count} of the {len(fields)} fields of {record.__name__}, and a field that was "
            f"inserted before {fields[count]} would take its neighbour's value; add fields only at the end, and say so "
            "with `__fdn_partial__ = True`"
        )


def _other_keys(value: Any) -> set[str | None]:
    """Return the keys that a record's class knows beside those of its stored fields."""
    if isinstance(value, msgspec.Struct):
        return {value.__struct_config__.tag_field}
    computed = getattr(type(value), "model_computed_fields", {})
    return {*getattr(type(value), "model_fields", ()), *computed, *(it.alias for it in computed.values())}


def _aliases_of(value: Any) -> dict[str, str]:
    """Return the attributes of a pydantic record by the further keys that it reads them from."""
    aliases = {}
    for name, field in getattr(type(value), "__pydantic_fields__", {}).items():
        for choice in filter(None, getattr(field.validation_alias, "choices", [field.validation_alias])):
            aliases[getattr(choice, "path", [choice])[0]] = name
    return aliases


def _fields_of(value: Any) -> dict[str, str]:
    """Return the attributes of a record by their stored names. Any other value has none."""
    if isinstance(value, msgspec.Struct):
        return dict(zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True))
    if dataclasses.is_dataclass(value):
        return {it.name: it.name for it in dataclasses.fields(value)}
    if attributes := getattr(type(value), "__attrs_attrs__", None):
        return {it.name: it.name for it in attributes}
    declared = getattr(type(value), "model_fields", {}).items()
    return {it.serialization_alias or name: name for name, it in declared if not it.exclude}
