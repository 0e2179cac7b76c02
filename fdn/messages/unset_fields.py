"""Restores the sender's `model_fields_set` in a received pydantic model.

The sender marks the keys of its unset fields (`fdn.values.unset_marks`). No value changes.
`fdn.messages.pydantic_models.load_marked` uses this module in three steps:

1. `without_defaults` omits an unset field before validation, but only if the receiver's default equals the sent value.
   So the result of a default factory, and the default of another version, still arrive.
2. Pydantic counts each remaining key as set. `with_sent_fields_set` corrects that during validation, for a model whose
   own validators could read the set.
3. `forget_unset` corrects it afterwards for all models, by walking the sent value and the result together.
"""

import collections
import contextlib
import functools
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.values.annotations import resolved
from fdn.values.unset_marks import SCALARS, is_unset

__all__ = (
    "SEQUENCES",
    "borrows_name",
    "fields_by_key",
    "forget_unset",
    "is_model_instance",
    "with_sent_fields_set",
    "without_defaults",
)

SEQUENCES: Final = (list, tuple, collections.deque)
_CONTAINERS: Final = frozenset((dict, list))
_DATA: Final = ("default", "metadata", "expected", "members")  # the keys of a core schema that hold no schema
_EMPTY: Final = (list, dict, set)  # the factories that always give an equal default


def is_model_instance(value: Any) -> bool:
    """Return whether a value is a pydantic model."""
    return hasattr(type(value), "__pydantic_fields_set__")


@functools.lru_cache(maxsize=1024)
def fields_by_key(model: Any) -> dict[str, tuple[str, Any]]:
    """Return the name and the `FieldInfo` of a model's fields, by each key that a sender may write."""
    named = {name: (name, info) for name, info in model.model_fields.items()}
    return named | {info.serialization_alias: (name, info) for name, info in named.values() if info.serialization_alias}


def without_defaults(annotation: Any, value: Any, may_omit: Callable[[Any], bool] = is_unset) -> Any:
    """Return a plain value without the models' fields that have their defaults, which pydantic would not validate."""
    if type(value) not in _CONTAINERS or (type(value) is list and _CONTAINERS.isdisjoint(map(type, value))):
        return value
    members = [it for it in _members(annotation) if _may_take(it, value)]
    if len(members) != 1:
        return value  # pydantic chooses the member of a union by the fields that are present
    [kind] = members
    arguments = [it for it in typing.get_args(kind) if it is not ...] or [Any]
    if type(value) is list:
        # A list has one item type, and a tuple one for each position; the modulo serves both.
        return [without_defaults(arguments[at % len(arguments)], it, may_omit) for at, it in enumerate(value)]
    if not hasattr(kind, "model_fields"):
        is_mapping = len(arguments) == 2
        return {key: without_defaults(arguments[1], it, may_omit) for key, it in value.items()} if is_mapping else value
    fields = fields_by_key(kind)
    defaults = _plain_defaults(kind)
    return {
        key: without_defaults(fields[key][1].annotation, it, may_omit) if key in fields else it
        for key, it in value.items()
        if not (key in defaults and may_omit(key) and type(it) is type(defaults[key]) and it == defaults[key])
    }


def forget_unset(loaded: Any, sent: Any) -> None:
    """Remove the marked keys of a plain value from the `model_fields_set` of the models that it has become."""
    if type(sent) not in _CONTAINERS:
        return
    if getattr(type(loaded), "__pydantic_root_model__", False):
        forget_unset(loaded.root, sent)
    elif type(sent) is dict and is_model_instance(loaded):
        fields = fields_by_key(loaded.__class__)
        for key, item in sent.items():
            name = fields[key][0] if key in fields else key
            held = loaded.__dict__.get(name)
            # A validator may have assigned the field, or reordered the models of a list.
            if is_unset(key) and not (type(held) in SCALARS and type(item) in SCALARS and held != item):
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


@functools.lru_cache(maxsize=1024)
def _plain_defaults(model: Any) -> dict[str, Any]:
    """Return a model's defaults by key, in the form that they have after decoding.

    A `Literal` is left out, because a union may need it as a tag. So is a field that would read another field's value
    in place of its default.
    """
    found = {}
    for key, (name, info) in fields_by_key(model).items():
        default = info.default_factory() if info.default_factory in _EMPTY else info.default
        if typing.get_origin(info.annotation) is not typing.Literal and not borrows_name(model, name):
            with contextlib.suppress(TypeError, ValueError, OverflowError):  # such as the mark of a missing default
                found[key] = msgspec.msgpack.decode(msgspec.msgpack.encode(default))
    return found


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
def _key_requirements(model: Any) -> list[tuple[str, bool, list[Any]]]:
    """Return each key of a model, whether a sender must write that key, and the values of its `Literal`."""
    found = []
    for key, (_, info) in fields_by_key(model).items():
        tags = typing.get_args(info.annotation) if typing.get_origin(info.annotation) is typing.Literal else ()
        found.append((key, info.is_required() and not info.validation_alias, [getattr(it, "value", it) for it in tags]))
    return found
