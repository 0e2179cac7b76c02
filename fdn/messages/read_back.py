"""Compares a value with the copy that its encoding reads back as, so that a writer can refuse a change. Pure.

In JSON, only an annotation restores bytes, a `Decimal`, a time, a set or a key that is no text.
These differences do not count:

- Without an annotation, a tuple reads back as a list, an enum as its value, and a record as a map.
- An annotation has parsed a text, or has made a record of a dict.
- A `datetime` has its zone's offset in place of the zone.
- A model excludes the field, or a dataclass excludes it from its comparisons.
"""

import collections
import contextlib
import dataclasses
import datetime
import enum
import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from fdn.messages.encoding import are_equal, encode_inline, is_lazy_text
from fdn.messages.unset_fields import borrows_name, is_model_instance
from fdn.values.arrays import plain_scalar

__all__ = ("ChangedValue", "change_of", "check_read_back", "is_record", "parts_of", "record_class")

_SEQUENCES: Final = (list, tuple, collections.deque)
_ABSENT: Final = object()
_HOOK_REMEDY: Final = "let validators, serializers and __post_init__ keep a finished value, or use a default_factory"


class ChangedValue(ValueError):
    """A part of a value does not read back equal. The text has its path, and quotes no value."""

    def __init__(self, path: str, change: str, remedy: str) -> None:
        super().__init__(f"`{path}` {change}")
        self.path = path
        self.change = change
        self.remedy = remedy


def check_read_back(sent: Any, read: Any, path: str = "$") -> None:
    """Raise `ChangedValue` unless `read` equals `sent`."""
    with contextlib.suppress(Exception):  # an array has no truth value, and a user's `__eq__` may raise anything
        if sent == read:
            return
    sent = _unwrapped(sent, read)
    if is_record(sent):
        _check_record(sent, read, path)
    elif isinstance(sent, Mapping) and (isinstance(read, Mapping) or is_record(read)):
        _check_mapping(sent, read, path)
    elif isinstance(sent, _SEQUENCES) and isinstance(read, _SEQUENCES) and len(sent) == len(read):
        for index, (item, twin) in enumerate(zip(sent, read, strict=True)):
            check_read_back(item, twin, f"{path}[{index}]")
    elif isinstance(sent, set | frozenset) and isinstance(read, set | frozenset) and len(sent) == len(read):
        twins = {encode_inline(it): it for it in read - sent}
        for item in sent - read:
            check_read_back(item, twins.get(encode_inline(item), _ABSENT), f"{path}[]")
    elif not (are_equal(sent, read) or _is_converted(sent, read)):
        raise change_of(sent, read, path)


def parts_of(value: Any) -> Iterable[tuple[str, Any]]:
    """Return the fields or items of a value, each with its step in a path."""
    if is_record(value):
        return [(f".{name}", getattr(value, name, None)) for name, _ in _fields_of(value)]
    if isinstance(value, Mapping):
        return [(f"[{key!r:.40}]", it) for key, it in value.items()]
    return [(f"[{at}]", it) for at, it in enumerate(value)] if isinstance(value, (*_SEQUENCES, set, frozenset)) else []


def record_class(record: Any) -> Any:
    """Return the class of a record. Of a generic model, return the class without its type arguments."""
    return getattr(record, "__pydantic_generic_metadata__", {}).get("origin") or type(record)


def is_record(value: Any) -> bool:
    """Return whether a value is a Struct, a dataclass or a model."""
    return isinstance(value, msgspec.Struct) or hasattr(type(value), "__dataclass_params__") or is_model_instance(value)


def _unwrapped(sent: Any, read: Any) -> Any:
    """Return the value that stands for `sent` where the annotation does not name its class."""
    if type(sent) is type(read):
        return sent
    if isinstance(sent, enum.Enum):
        return sent.value
    if getattr(type(sent), "__pydantic_root_model__", False) and not is_model_instance(read):
        return _unwrapped(sent.root, read)
    if hasattr(sent, "get_secret_value"):
        return _unwrapped(sent.get_secret_value(), read)
    if is_lazy_text(sent):
        return str(sent)
    return sent if (scalar := plain_scalar(sent)) is None else scalar


def _fields_of(record: Any) -> Iterable[tuple[str, str]]:
    """Return the attribute and the stored name of each field that must read back."""
    if isinstance(record, msgspec.Struct):
        return zip(record.__struct_fields__, record.__struct_encode_fields__, strict=True)
    if is_model_instance(record):
        declared = type(record).model_fields.items()
        fields = [(name, info.serialization_alias or name) for name, info in declared if not info.exclude]
        return fields + [(name, name) for name in record.model_extra or ()]
    return [(it.name, it.name) for it in dataclasses.fields(record) if it.compare]


def _check_record(sent: Any, read: Any, path: str) -> None:
    if is_record(read) and record_class(read) is record_class(sent):
        for name, _ in _fields_of(sent):
            try:
                check_read_back(getattr(sent, name, _ABSENT), getattr(read, name, _ABSENT), f"{path}.{name}")
            except ChangedValue as change:
                if name in getattr(type(sent), "model_fields", ()) and borrows_name(type(sent), name):
                    change.remedy = "an alias is another field's name; rename that field"
                raise
    elif type(read) is dict:
        for name, key in _fields_of(sent):
            # A Struct may omit a default.
            if key in read or not isinstance(sent, msgspec.Struct):
                twin = read.get(key, read.get(name, _ABSENT))
                check_read_back(getattr(sent, name, _ABSENT), twin, f"{path}.{name}")
    elif type(read) is list and isinstance(sent, msgspec.Struct):
        has_tag = sent.__struct_config__.tag is not None
        for name, twin in zip(sent.__struct_fields__, read[has_tag:], strict=False):
            check_read_back(getattr(sent, name), twin, f"{path}.{name}")
    else:
        raise change_of(sent, read, path)


def _check_mapping(sent: Mapping[Any, Any], read: Any, path: str) -> None:
    if not isinstance(read, Mapping):
        attributes = {key: name for name, key in _fields_of(read)}
        for key in sent.keys() & attributes.keys():
            check_read_back(sent[key], getattr(read, attributes[key], _ABSENT), f"{path}.{key}")
        return
    for index, (key, item) in enumerate(sent.items()):
        twin = key if key in read else _twin_key(key, [*read][index : index + 1], len(sent) == len(read), path)
        check_read_back(item, read[twin], f"{path}[{key!r:.40}]")
    if len(read) != len(sent):
        raise ChangedValue(path, "reads back with other keys", _HOOK_REMEDY)


def _twin_key(key: Any, in_place: list[Any], is_complete: bool, path: str) -> Any:
    """Return the key that has taken the place of `key`, if it is only another form of it."""
    if is_complete and (are_equal(_unwrapped(key, in_place[0]), in_place[0]) or _is_converted(key, in_place[0])):
        return in_place[0]
    if isinstance(key, str):
        raise ChangedValue(
            path, f"reads back without its key {key!r:.40}", "declare the key, and let validators keep it"
        )
    name = type(key).__name__
    remedy = f"annotate the keys, as in dict[{name}, ...], or convert them with str()"
    raise ChangedValue(path, f"has a key of type {name}, which reads back as text", remedy)


def _is_converted(sent: Any, read: Any) -> bool:
    """Return whether `read` is a parsed text, a set of distinct items, or a time with an offset for its zone."""
    if isinstance(sent, datetime.datetime) and isinstance(read, datetime.datetime):
        return sent.isoformat() == read.isoformat()  # in a repeated hour, `==` is false across zones
    if isinstance(sent, _SEQUENCES) and isinstance(read, set | frozenset):
        return len(sent) == len(read) and all(it.__hash__ and it in read for it in sent)
    return type(sent) is str and not (read is None or read is _ABSENT or isinstance(read, str | bytes | bytearray))


def change_of(sent: Any, read: Any, path: str) -> ChangedValue:
    """Return the error for a part that reads back as `read`."""
    if isinstance(sent, float) and not math.isfinite(sent):
        return ChangedValue(path, f"is {sent}, which JSON cannot hold", "store None in its place, or use a Decimal")
    if type(sent) is type(read) or any(it is None or it is _ABSENT for it in (sent, read)):
        return ChangedValue(path, "reads back with another value", _HOOK_REMEDY)
    name, other = type(sent).__name__, type(read).__name__
    remedy = f"annotate that place as {name}, or convert the value to {other}"
    if is_record(sent) and is_record(read):
        remedy = f"annotate that place as {name}, or as a union of tagged Structs or of models"
    return ChangedValue(path, f"is of type {name}, and reads back as {other}", remedy)
