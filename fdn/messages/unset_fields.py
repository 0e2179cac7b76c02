"""Restores the sender's `model_fields_set` in a received pydantic model.

The sender marks the keys of its unset fields (`fdn.values.unset_marks`). No value changes.
A receiver takes three steps:

1. The `Trimmer` of its annotation omits an unset field before validation, but only if the receiver's default equals the
   sent value. So the result of a default factory, and the default of another version, still arrive.
2. Pydantic counts each remaining key as set. `with_sent_fields_set` corrects that during validation, for a model whose
   own validators could read the set.
3. `forget_unset` corrects it afterwards for all models, by walking the sent value and the result together.
"""

import collections
import contextlib
import decimal
import enum
import functools
import itertools
import types
import typing
import uuid
from collections.abc import (
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    MutableSequence,
    Sequence,
    Set,
)
from datetime import date, datetime, time, timedelta
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from fdn.values.annotations import resolved
from fdn.values.imported_modules import clear_after_autoreload
from fdn.values.unset_marks import MAPS, SCALARS, is_unset, marked_key

__all__ = (
    "LEAVES",
    "SEQUENCES",
    "BinaryKeys",
    "Trimmer",
    "borrows_name",
    "fields_by_key",
    "forget_unset",
    "is_flat",
    "is_model_instance",
    "trimmer_of",
    "with_sent_fields_set",
    "without_defaults",
)

SEQUENCES: Final = (list, tuple, collections.deque)
_CONTAINERS: Final = frozenset((dict, list))
_COLLECTIONS: Final[tuple[Any, ...]] = (
    *(*SEQUENCES, set, frozenset, Iterable, Sequence, MutableSequence, Set),
    *(*MAPS, collections.OrderedDict, collections.defaultdict, Mapping, MutableMapping),
)
_DATA: Final = ("default", "metadata", "expected", "members")  # the keys of a core schema that hold no schema
_EMPTY: Final = (list, dict, set)  # the factories that always give an equal default
# The classes of the single values that msgspec encodes.
LEAVES: Final = SCALARS | {decimal.Decimal, uuid.UUID, datetime, date, time, timedelta}
_NO_DEFAULT: Final = object()


class _Defaults(NamedTuple):
    """The fields of a model that a sender may leave unset.

    Attributes:
        values: The defaults that may be omitted, by key, in the form that they have after decoding.
        binary: For each key: its bytes, its text, and its entry of `values` or else `_NO_DEFAULT`.
    """

    values: dict[str, Any]
    binary: list[tuple[bytes, str, Any]]


# Removes the unset fields that have their defaults from a model's map, in place.
_Omit: TypeAlias = Callable[[dict[Any, Any], _Defaults], None]
# Returns a copy of a plain value, in which `_Omit` has seen each model. It visits only the parts that may hold a model.
Trimmer: TypeAlias = Callable[[Any, _Omit], Any]


class BinaryKeys:
    """Reads the marks of one value from `fdn.values.unset_marks.with_binary_keys`.

    Attributes:
        has_marks: Whether an unset field has remained. Its key is then text with a mark.
    """

    count = 0
    has_marks = False

    def omit(self, fields: dict[Any, Any], defaults: _Defaults) -> None:
        for binary, key, default in defaults.binary:
            if binary in fields:
                self.count += 1
                item = fields.pop(binary)
                if type(item) is not type(default) or item != default:
                    fields[marked_key(key)] = item
                    self.has_marks = True


def is_model_instance(value: Any) -> bool:
    """Return whether a value is a pydantic model."""
    return hasattr(type(value), "__pydantic_fields_set__")


@functools.lru_cache(maxsize=1024)
def fields_by_key(model: Any) -> dict[str, tuple[str, Any]]:
    """Return the name and the `FieldInfo` of a model's fields, by each key that a sender may write."""
    named = {name: (name, info) for name, info in model.model_fields.items()}
    return named | {info.serialization_alias: (name, info) for name, info in named.values() if info.serialization_alias}


def is_flat(annotation: Any, models: Collection[type] = ()) -> bool:
    """Return whether an annotation has only single values that msgspec encodes, and `models`."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return is_flat(arguments[0], models)
    if origin is dict and arguments and not is_flat(arguments[0]):  # no receiver can read a model as a key
        return False
    if origin in (typing.Union, types.UnionType, list, tuple, dict):
        return bool(arguments) and all(is_flat(it, models) for it in arguments)
    if isinstance(annotation, enum.EnumType):
        members: Iterable[enum.Enum] = annotation
        return all(type(it.value) in SCALARS for it in members)
    if isinstance(annotation, type):
        return annotation in LEAVES or annotation in models
    return origin is typing.Literal or annotation is None or annotation is ...


def without_defaults(annotation: Any, value: Any, may_omit: Callable[[Any], bool] = is_unset) -> Any:
    """Return a plain value without the models' fields that have their defaults, which pydantic would not validate."""

    def omit(fields: dict[Any, Any], defaults: _Defaults) -> None:
        for key in [*filter(may_omit, fields)]:
            default = defaults.values.get(key, _NO_DEFAULT)
            if type(fields[key]) is type(default) and fields[key] == default:
                del fields[key]

    return trimmer_of(annotation)(value, omit)


def trimmer_of(annotation: Any) -> Trimmer:
    """Return the trimmer of an annotation."""
    try:
        return _cached_trimmer(annotation)
    except TypeError:  # its metadata is not hashable
        return _cached_trimmer.__wrapped__(annotation)


@functools.lru_cache(maxsize=1024)
def _cached_trimmer(annotation: Any) -> Trimmer:
    clear_after_autoreload(_cached_trimmer)
    members = [(it, _member_trimmer(it)) for it in _members(annotation)]
    if len(members) == 1:
        return members[0][1]

    def trim(value: Any, omit: _Omit) -> Any:
        takers = [trim for kind, trim in members if _may_take(kind, value)]
        # Otherwise pydantic chooses the member of a union by the fields that are present.
        return takers[0](value, omit) if len(takers) == 1 else value

    return trim


def _member_trimmer(kind: Any) -> Trimmer:
    """Return the trimmer of a type that is no union. It finds those of its parts late, because a type may recur."""
    origin = typing.get_origin(kind)
    arguments = [it for it in typing.get_args(kind) if it is not ...] if origin in _COLLECTIONS else []
    if isinstance(kind, msgspec.StructMeta) and (config := kind.__struct_config__).array_like:
        arguments = [Any] * (config.tag is not None) + [it for _, it in _annotations_by_key(kind)]
    elif isinstance(kind, msgspec.StructMeta) or hasattr(kind, "model_fields"):
        return _record_trimmer(kind)
    is_mapping = origin in _COLLECTIONS and issubclass(origin, Mapping) and len(arguments) == 2
    parts = functools.cache(lambda: [*map(trimmer_of, arguments)])

    def trim(value: Any, omit: _Omit) -> Any:
        if type(value) is list and arguments and not is_mapping:
            # A list has one item type, and a tuple one for each position.
            return [trim(it, omit) for it, trim in zip(value, itertools.cycle(parts()))]
        if type(value) is dict and is_mapping:
            return {key: parts()[1](it, omit) for key, it in value.items()}
        return value

    return trim


def _record_trimmer(cls: Any) -> Trimmer:
    defaults = None if isinstance(cls, msgspec.StructMeta) else _defaults_of(cls)
    nested: list[tuple[Any, Trimmer]] | None = None

    def trim(value: Any, omit: _Omit) -> Any:
        nonlocal nested
        if type(value) is not dict:
            return value
        if nested is None:
            nested = [(key, trimmer_of(it)) for key, it in _annotations_by_key(cls) if not is_flat(it)]
        value = value.copy()
        if defaults:
            omit(value, defaults)
        for key, trim_part in nested:
            if key in value:
                value[key] = trim_part(value[key], omit)
        return value

    return trim


def _annotations_by_key(cls: Any) -> list[tuple[str, Any]]:
    if issubclass(cls, msgspec.Struct):  # such as the arguments of a handler
        return [(it.encode_name, it.type) for it in msgspec.structs.fields(cls)]
    return [(key, info.annotation) for key, (_, info) in fields_by_key(cls).items()]


def forget_unset(loaded: Any, sent: Any) -> None:
    """Remove the marked keys of a plain value from the `model_fields_set` of the models that it has become."""
    if type(sent) not in _CONTAINERS:
        return
    if getattr(type(loaded), "__pydantic_root_model__", False):
        forget_unset(loaded.root, sent)
    elif type(sent) is dict and is_model_instance(loaded):
        fields = fields_by_key(loaded.__class__)
        for key, item in sent.items():
            if not (is_marked := is_unset(key)) and type(item) not in _CONTAINERS:
                continue
            name = fields[key][0] if key in fields else key
            held = loaded.__dict__.get(name)
            # A validator may have assigned the field, or reordered the models of a list.
            if is_marked and not (type(held) in SCALARS and type(item) in SCALARS and held != item):
                loaded.__pydantic_fields_set__.discard(name)
            forget_unset(held, item)
    elif type(sent) is dict and isinstance(loaded, Mapping):
        # A key may have been converted, and a TypedDict has its own order.
        for (key, item), by_place in zip(sent.items(), loaded.values(), strict=False):
            forget_unset(loaded.get(key, by_place), item)
    elif type(sent) is dict:
        for name in sent.keys() & getattr(loaded, "__dataclass_fields__", ()):
            forget_unset(getattr(loaded, name, None), sent[name])
    elif isinstance(loaded, SEQUENCES) and len(loaded) == len(sent):
        for item, twin in zip(sent, loaded, strict=True):
            forget_unset(twin, item)


def with_sent_fields_set(schema: Any) -> Any:
    """Return a copy of a core schema whose models lose their marked keys before their own validators see them."""
    if type(schema) in (list, tuple):
        return type(schema)(map(with_sent_fields_set, schema))
    if type(schema) is not dict:
        return schema
    is_node = isinstance(schema.get("type"), str)  # otherwise its keys are the names of fields
    copy = {key: it if is_node and key in _DATA else with_sent_fields_set(it) for key, it in schema.items()}
    if copy.get("type") != "model-fields":
        return copy
    aliases = {it.get("serialization_alias"): name for name, it in copy["fields"].items()}

    def forget(sent: Any, validate: Callable[[Any], Any]) -> Any:
        # A "model-fields" schema returns the field values, the extra fields, and the set of the fields that were given.
        values, extra, given = validate(sent)
        marked = filter(is_unset, sent) if type(sent) is dict else ()
        return values, extra, given - {aliases.get(key, key) for key in marked}

    return {"type": "function-wrap", "function": {"type": "no-info", "function": forget}, "schema": copy}


def borrows_name(model: Any, name: str) -> bool:
    """Return whether a field reads the name of another field as its alias."""
    alias = model.model_fields[name].validation_alias
    # Of an `AliasChoices`, only the first choice counts, and of an `AliasPath` only the first key.
    alias = getattr(alias, "choices", [alias])[0]
    key = getattr(alias, "path", [alias])[0]
    return key != name and key in model.model_fields


def _defaults_of(model: Any) -> _Defaults:
    """Return a model's defaults.

    A `Literal` is left out, because a union may need it as a tag. So is a field that would read another field's value
    in place of its default.
    """
    found = {}
    for key, (name, info) in fields_by_key(model).items():
        default = info.default_factory() if info.default_factory in _EMPTY else info.default
        if typing.get_origin(info.annotation) is not typing.Literal and not borrows_name(model, name):
            with contextlib.suppress(TypeError, ValueError, OverflowError):  # such as the mark of a missing default
                found[key] = msgspec.msgpack.decode(msgspec.msgpack.encode(default))
    optional = [key for key, (_, info) in fields_by_key(model).items() if not info.is_required()]
    return _Defaults(found, [(key.encode(), key, found.get(key, _NO_DEFAULT)) for key in optional])


def _members(annotation: Any) -> Iterator[Any]:
    """Yield the bare members of a union, or the one bare type."""
    origin = typing.get_origin(annotation)
    if origin is typing.Annotated:
        yield from _members(annotation.__origin__)
    elif origin in (typing.Union, types.UnionType):
        yield from (it for each in annotation.__args__ for it in _members(each))
    elif type(origin or annotation).__name__ == "TypeAliasType":
        yield from _members(resolved(annotation, {}))
    elif getattr(annotation, "__pydantic_root_model__", False):
        yield from _members(annotation.model_fields["root"].annotation)
    elif isinstance(annotation, type) and hasattr(annotation, "original") and not hasattr(annotation, "model_fields"):
        yield from _members(annotation.original)  # a stand-in
    elif annotation not in (type(None), str, int, float, bool):
        yield annotation


def _may_take(kind: Any, value: Any) -> bool:
    """Return False for a model that the value cannot become, because a required field is absent or a tag differs."""
    if not hasattr(kind, "model_fields"):
        return True
    return type(value) is dict and all(
        (not tags or value[key] in tags) if key in value else not is_required
        for key, is_required, tags in _key_requirements(kind)
    )


@functools.lru_cache(maxsize=1024)
def _key_requirements(model: Any) -> list[tuple[str | bytes, bool, list[Any]]]:
    """Return the keys that tell a model, also as bytes: whether a sender must write each, and its `Literal` values."""
    found: list[Any] = []
    for key, (_, info) in fields_by_key(model).items():
        literals = typing.get_args(info.annotation) if typing.get_origin(info.annotation) is typing.Literal else ()
        tags = [getattr(it, "value", it) for it in literals]
        found += (key, info.is_required() and not info.validation_alias, tags), (key.encode(), False, tags)
    return [it for it in found if it[1] or it[2]]
