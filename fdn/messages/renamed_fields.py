"""Refusal of a stored record that has a field which its class lacks, and lacks one which the class declares.

The new field would start from its default. That is right after an unrelated change, and loses a value after a renaming.
A class that reads only some fields on purpose says so with `__fdn_partial__ = True`.
"""

import collections
import contextlib
import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import VersionMismatch
from fdn.messages.encoding import encode_inline
from fdn.messages.payloads import PLAIN
from fdn.messages.type_descriptions import describe, types_in
from fdn.messages.unset_fields import is_model_instance
from fdn.values.type_notes import without_notes
from fdn.warnings.kinds import Warn
from fdn.warnings.work import NAME_CHANGED

__all__ = (
    "HINT",
    "check_fields",
    "defaulted_fields",
    "has_defaults",
    "refuse_renamed_field",
    "renamed_fields",
    "report_renamed_field",
)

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


def report_renamed_field(warn: Warn, place: str, packed: bytes, value: Any) -> None:
    """Warn if `value`, which was just decoded from the MessagePack `packed`, has lost a renamed field."""
    with contextlib.suppress(Exception):  # a model's serializer may raise anything, and the read has succeeded
        if encode_inline(value) != packed and (found := next(renamed_fields(PLAIN.decode(packed), value), None)):
            warn(NAME_CHANGED, place, found[1])


def check_fields(packed: bytes, value: Any) -> None:
    """Raise `VersionMismatch` if `value`, which was just decoded from the MessagePack `packed`, has lost a field."""
    with contextlib.suppress(Exception):  # a model's serializer may raise anything
        if encode_inline(value) == packed:
            return
    refuse_renamed_field(PLAIN.decode(without_notes(packed)), value)


def refuse_renamed_field(stored: Any, value: Any, *, omits_none: bool = False) -> None:
    """Raise `VersionMismatch` if `value`, which was just decoded from the plain value `stored`, has lost a field."""
    for _, sentence in renamed_fields(stored, value, omits_none=omits_none):
        raise VersionMismatch(sentence, hint=HINT)


def defaulted_fields(stored: Mapping[str, Any], value: Any) -> list[str]:
    """Return the fields of a decoded record that have their default because the plain value `stored` lacks them."""
    given = getattr(value, "model_fields_set", ())  # a model's alias or validator may have read a former name
    given = {*given, *(attribute for key, attribute in _aliases_of(value).items() if key in stored)}
    return [key for key, attribute in _fields_of(value).items() if key not in stored and attribute not in given]


def renamed_fields(stored: Any, value: Any, *, omits_none: bool = False) -> Iterator[tuple[type, str]]:
    """Yield the class of each such record in `value`, at any depth, and a sentence that names the two fields.

    `omits_none` says that the writer leaves out a model's None, so that such a default is the stored value.
    """
    pairs: Any = ()
    if hasattr(type(value), "__pydantic_root_model__") and value.__pydantic_root_model__:
        pairs = [(stored, value.root)]
    elif isinstance(stored, list) and isinstance(value, list | tuple | collections.deque):
        pairs = zip(stored, value, strict=False)
    elif isinstance(stored, dict) and isinstance(value, dict):
        pairs = ((stored.get(key, stored.get(str(key))), it) for key, it in value.items())
    elif isinstance(stored, dict) and (fields := _fields_of(value)):
        tag = value.__struct_config__.tag_field if isinstance(value, msgspec.Struct) else None
        # A computed field, or an extra field of a model, is an attribute without a declaration.
        unknown = [key for key in stored if key not in fields and key != tag and not _is_kept(value, key)]
        defaulted = defaulted_fields(stored, value) if unknown and not getattr(value, "__fdn_partial__", False) else []
        if omits_none and is_model_instance(value):
            defaulted = [it for it in defaulted if getattr(value, fields[it]) is not None]
        if defaulted:
            name = type(value).__name__
            yield type(value), f"{name} lacks the stored field {unknown[0]}, and {defaulted[0]} would get its default"
        keys = _aliases_of(value) | fields
        pairs = ((stored.get(key), getattr(value, attribute, None)) for key, attribute in keys.items())
    for plain, typed in pairs:
        if isinstance(plain, dict | list):
            yield from renamed_fields(plain, typed, omits_none=omits_none)


def _is_kept(value: Any, key: str) -> bool:
    kept = (*getattr(value, "model_fields_set", ()), *getattr(type(value), "model_computed_fields", ()))
    return key in kept or key in _aliases_of(value)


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
    declared = getattr(type(value), "model_fields", {}).items()
    return {it.serialization_alias or name: name for name, it in declared if not it.exclude}
