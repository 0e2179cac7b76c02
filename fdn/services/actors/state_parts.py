"""The *parts* of an actor's state: its containers, records and arrays, which code can refer to and change. Pure."""

import collections
import copy
import dataclasses
import datetime
import functools
import itertools
import operator
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec
import msgspec.inspect

from fdn.messages.payloads import packed_value
from fdn.messages.read_back import is_record
from fdn.services.actors.type_notes import decode_writable
from fdn.values.arrays import is_array, is_array_type
from fdn.values.codecs import TENSOR, codec_of
from fdn.values.type_notes import always_note
from fdn.values.unset_marks import MAPS, SCALARS

__all__ = (
    "Content",
    "Snapshot",
    "content_of",
    "has_exact_types",
    "is_plain_type",
    "own_copy",
    "peculiarities",
    "shared_places",
    "snapshot",
)

_SEQUENCES: Final = (list, tuple, collections.deque)
_MUTABLE: Final = (dict, list, set, collections.deque, bytearray)
_NO_CONTENT: Final = ("__dict__", "__weakref__", "__pydantic_private__")  # the slots that hold nothing of a state
_COLLECTIONS: Final[tuple[type, ...]] = (*MAPS, *_SEQUENCES, set, frozenset)
_PLAIN: Final[dict[type, type]] = {
    msgspec.inspect.NoneType: type(None),
    msgspec.inspect.BoolType: bool,
    msgspec.inspect.IntType: int,
    msgspec.inspect.FloatType: float,
    msgspec.inspect.StrType: str,
    msgspec.inspect.BytesType: bytes,
    msgspec.inspect.ListType: list,
    msgspec.inspect.DictType: dict,
}
_flat: Final = itertools.chain.from_iterable


class Content(NamedTuple):
    """What one part held at some time. A set has only `keys`, and an array has its bytes as its only key."""

    part: Any
    keys: list[Any]
    values: list[Any]

    def is_outdated(self) -> bool:
        """Return whether the part holds anything else by now."""
        _, keys, values = content_of(self.part) or self
        return keys != self.keys or len(values) != len(self.values) or any(map(operator.is_not, values, self.values))

    def write(self) -> None:
        """Put this content into the part."""
        part, keys, values = self
        if isinstance(part, dict):
            part.clear()
            for key, value in zip(keys, values, strict=True):
                part[key] = value
        elif isinstance(part, set):
            part.clear()
            part.update(keys)
        elif isinstance(part, list | collections.deque | bytearray):
            part.clear()
            part.extend(keys[0] if keys else values)
        elif is_array(part):
            part[...] = type(part)(part.shape, part.dtype, buffer=keys[0])
        else:
            getattr(part, "__dict__", {}).clear()
            for name, value in zip(keys, values, strict=True):
                is_field = name in getattr(part, "__struct_fields__", ())
                (msgspec.structs.force_setattr if is_field else object.__setattr__)(part, name, value)


type Snapshot = dict[int, Content]  # by the `id` of the part


def content_of(value: Any) -> Content | None:
    """Return the content of a part, or None for any other value."""
    if isinstance(value, MAPS):
        return Content(value, [*value], [*value.values()])
    if isinstance(value, _SEQUENCES):
        return Content(value, [], [*value])
    if isinstance(value, set):
        return Content(value, [*value], [])
    if is_record(value):
        slots = _flat(vars(base).get("__slots__", ()) for base in type(value).__mro__)
        found = {it: getattr(value, it) for it in slots if it not in _NO_CONTENT and hasattr(value, it)}
        found |= getattr(value, "__dict__", {})
        return Content(value, [*found], [*found.values()])
    if isinstance(value, bytearray) or is_array(value):
        return Content(value, [value.tobytes() if is_array(value) else bytes(value)], [])
    return None


def snapshot(*values: Any) -> Snapshot:
    """Return the content of every part of these values."""
    found: Snapshot = {}
    waiting = [*values]
    for value in waiting:
        if type(value) not in SCALARS and id(value) not in found and (content := content_of(value)) is not None:
            found[id(value)] = content
            waiting += content.values
    return found


def own_copy(value: Any, copies: dict[int, Any], originals: Snapshot) -> Any:
    """Return a copy that shares no mutable part with `value`. Unlike `deepcopy`, this runs no `__post_init__`.

    Args:
        copies: The copies so far, by the `id` of their originals. This function adds its own.
        originals: Gets the content of each copied part.
    """
    if id(value) in copies:
        return copies[id(value)]
    if codec_of(type(value)):
        return copies.setdefault(id(value), decode_writable(packed_value(value, always_note)))
    if type(value) in SCALARS or (content := content_of(value)) is None:
        return value
    made = copies[id(value)] = copy.copy(value) if _is_mutable(value) else value
    originals[id(value)] = content
    values = [own_copy(it, copies, originals) for it in content.values]
    if any(map(operator.is_not, values, content.values)):
        if isinstance(value, tuple):
            made = getattr(value, "_make", type(value))(values)
        elif isinstance(value, MAPS) and not _is_mutable(value):
            made = type(value)(zip(content.keys, values, strict=True))
        else:
            made = copy.copy(value) if made is value else made
            Content(made, content.keys, values).write()
    copies[id(value)] = made
    return made


def is_plain_type(declared: Any) -> bool:
    """Return whether a described type gives back each value of exactly its class, if its members' types do."""
    if isinstance(declared, msgspec.inspect.StructType):
        return not declared.cls.__dictoffset__
    members = ("item_type", "key_type", "value_type")
    has_limits = any(getattr(declared, it) is not None for it in declared.__struct_fields__ if it not in members)
    return isinstance(declared, msgspec.inspect.UnionType) or (type(declared) in _PLAIN and not has_limits)


def has_exact_types(state: Any, declared: Any) -> bool:
    """Return whether each value in a state has exactly the class of its plain type, and no part is in two places.

    The walk takes a *column* at a time, such as one field of all records in a list, so that its loops run in C.
    """
    parts: list[Any] = []
    columns: list[tuple[list[Any], Any]] = [([state], declared)]
    for column, declared in columns:
        left = len(column)
        for member in getattr(declared, "types", None) or (declared,):
            kind = _PLAIN.get(type(member)) or member.cls
            count = [*map(type, column)].count(kind)
            left -= count
            if not count or kind in SCALARS:
                continue
            values: list[Any] = column if count == len(column) else [it for it in column if type(it) is kind]
            if kind is list:
                columns.append((functools.reduce(operator.iadd, values, []), member.item_type))
            elif kind is dict:
                columns += ([*_flat(values)], member.key_type), ([*_flat(map(dict.values, values))], member.value_type)
            else:
                columns += [([*map(operator.attrgetter(it.name), values)], it.type) for it in member.fields]
            if _traits(kind)[0]:
                parts += values
        if left:
            return False
    return len({*map(id, parts)}) == len(parts)


def peculiarities(state: Any, usual: Collection[type]) -> list[Any] | None:
    """Return what `==` ignores in a state: undeclared attributes, time zones, and classes beyond the `usual` ones.

    None means that the state may hold one mutable part in two places. The walk is that of `has_exact_types`.
    """
    found: list[Any] = []
    seen: set[int] = set()
    columns: list[list[Any]] = [[state]]
    for number, column in enumerate(columns):
        kinds = {*map(type, column)}
        if kinds <= SCALARS:
            continue
        for kind in kinds if len(kinds) == 1 else sorted(kinds - SCALARS, key=id):
            parts: list[Any] = column if len(kinds) == 1 else [it for it in column if type(it) is kind]
            is_mutable, fields = _traits(kind)
            if kind not in usual:
                found += number, kind, len(parts)
            if is_mutable:
                expected = len(seen) + len(parts)
                seen.update(map(id, parts))
                if len(seen) < expected:
                    return None  # this also ends the walk in a cycle
            if fields is not None:
                columns += [[*map(getattr, parts, itertools.repeat(name), itertools.repeat(None))] for name in fields]
                if kind.__dictoffset__ and (further := sum(map(len, map(vars, parts))) - len(fields) * len(parts)):
                    found += number, further
            elif issubclass(kind, _COLLECTIONS):
                columns.append([*_flat(parts)])
                if issubclass(kind, MAPS):
                    columns.append([*_flat(map(operator.methodcaller("values"), parts))])
            elif kind is datetime.datetime:
                found += map(operator.attrgetter("tzinfo"), parts)
    return found


def shared_places(state: Any) -> Iterator[tuple[str, str]]:
    """Yield the two paths of each mutable part that a state holds in two places."""
    paths: dict[int, str] = {}
    waiting = [("state", state)]
    for path, part in waiting:
        if (first := paths.setdefault(id(part), path)) is not path and _is_mutable(part):
            yield first, path
        else:
            waiting += [(path + step, it) for step, it in _named_children(part)]


def _named_children(part: Any) -> Iterable[tuple[str, Any]]:
    if isinstance(part, MAPS):
        return ((f"[{key!r:.40}]", it) for key, it in part.items() if type(it) not in SCALARS)
    if isinstance(part, _SEQUENCES):
        return ((f"[{index}]", it) for index, it in enumerate(part) if type(it) not in SCALARS)
    kind: Any = type(part)
    return ((f".{name}", getattr(part, name, None)) for name in _traits(kind)[1] or ())


def _is_mutable(value: Any) -> bool:
    kind: Any = type(value)
    return _traits(kind)[0]


@functools.lru_cache(maxsize=1024)
def _traits(kind: Any) -> tuple[bool, Collection[str] | None]:
    """Return whether the values of a class are mutable parts, and the names of their fields if they are records."""
    if issubclass(kind, msgspec.Struct):
        return not kind.__struct_config__.frozen, kind.__struct_fields__
    if hasattr(kind, "__dataclass_params__"):
        return not kind.__dataclass_params__.frozen, [it.name for it in dataclasses.fields(kind)]
    if hasattr(kind, "__pydantic_fields__"):
        # An excluded field may lead back to its model.
        return not kind.model_config.get("frozen"), [name for name, it in kind.model_fields.items() if not it.exclude]
    if (codec := codec_of(kind)) is not None:  # only an immutable class is hashed by its value
        return codec.name == TENSOR or kind.__hash__ in (None, object.__hash__), None
    return issubclass(kind, _MUTABLE) or any(map(is_array_type, kind.__mro__)), None
