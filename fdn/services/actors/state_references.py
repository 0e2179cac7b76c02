"""References among the parts of an actor's state, and from the actor's other attributes into it.

Each load builds new objects. A reference to a former part would then lead to a copy that is never saved.
"""

import collections
import contextlib
import copy
import dataclasses
import datetime
import enum
import itertools
import sys
import types
import uuid
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final

import msgspec

from fdn.messages.read_back import is_record
from fdn.messages.unset_fields import is_model_instance
from fdn.values.unset_marks import SCALARS

__all__ = ("StateLinks", "has_new_date", "mutable_parts", "own_copy", "shared_part")

_SEQUENCES: Final = (list, tuple, collections.deque)
_CONTAINERS: Final = (dict, list, set, bytearray, collections.deque)
_OPAQUE: Final = (type, enum.Enum, types.ModuleType, types.FunctionType, uuid.UUID)
# The types that clocks and generators of ids return.
_GENERATED: Final = frozenset((str, bytes, int, float, uuid.UUID, datetime.date, datetime.datetime, datetime.time))
# These limits bound the cost of an actor's start. The nearest objects come first.
_HOLDERS_MAX: Final = 200  # the searched objects behind an actor's attributes, and the searched items of each
_PARTS_MAX: Final = 500  # the parts of a state to which a reference is recognised
_GONE: Final = object()  # what `_find` returns for a path that leads nowhere
_Path = tuple[Any, ...]


@dataclasses.dataclass(slots=True)
class _Link:
    """A reference to the state's `part` at `path`, in the attribute or item `key` of `holder`.

    `path` is None while the part is outside the state.
    """

    holder: Any
    key: Any
    path: _Path | None
    part: Any


class StateLinks:
    """The references into the state that an actor's constructor has kept, such as `self.items = self.state.items`.

    Args:
        actor: The constructed object.
        given: The `mutable_parts` of the state that the constructor has received.
        injected: The objects that fdn has supplied. They are not searched.

    Attributes:
        has_unlinked: Whether a reference stays as it is, because the constructor has moved or assigned its
            part. An assigned part may be a template, which must keep its value.
    """

    def __init__(self, actor: Any, given: dict[int, tuple[_Path, Any]], injected: Iterable[object]) -> None:
        self._links: list[_Link] = []
        self._former = self._links  # the links before the last `track`
        self.has_unlinked = False
        paths = {key: path for key, (path, _) in mutable_parts(actor.state).items()}
        for holder, key, part in _references(actor, paths, injected):
            # A part that the constructor has moved has another place in a stored state.
            if id(part) in given and given[id(part)][0] == paths[id(part)]:
                self._links.append(_Link(holder=holder, key=key, path=paths[id(part)], part=part))
            else:
                self.has_unlinked = True

    def track(self, state: Any) -> None:
        """Note the place of each referenced part in a newly saved state. A list's item, for example, may have moved."""
        self._former, self._links = self._links, []
        parts = None
        for link in self._former:
            part = _find(link.holder, (link.key,))
            if part is link.part and (link.path is None or _find(state, link.path) is part):
                self._links.append(link)
                continue
            parts = mutable_parts(state) if parts is None else parts
            path = parts[id(part)][0] if id(part) in parts else None
            self._links.append(_Link(holder=link.holder, key=link.key, path=path, part=part))

    def untrack(self) -> None:
        """Undo the last `track`, because its state was not stored."""
        self._links = self._former

    def follow(self, state: Any) -> None:
        """Point each reference at its part of a newly loaded state, unless the program has reassigned it."""
        for link in self._links:
            if link.path is None or _find(link.holder, (link.key,)) is not link.part:
                continue
            if (part := _find(state, link.path)) is not _GONE:
                with contextlib.suppress(AttributeError, TypeError):  # the holder is immutable
                    _assign(link.holder, link.key, part)
                    link.part = part


def _references(actor: Any, parts: Collection[int], injected: Iterable[object]) -> list[tuple[Any, Any, Any]]:
    """Return the holder, the key and the part of each reference from an actor's attributes to the state's `parts`."""
    references = []
    seen = {id(actor), *map(id, injected)}
    holders = [actor]
    for holder in holders:
        for key, child in _children(holder, _HOLDERS_MAX):
            if type(child) in SCALARS or (holder is actor and key == "state"):
                continue
            if id(child) in parts:
                references.append((holder, key, child))
            elif id(child) not in seen and len(holders) < _HOLDERS_MAX:
                seen.add(id(child))
                holders.append(child)
    return references


def mutable_parts(state: Any) -> dict[int, tuple[_Path, Any]]:
    """Return the path and the value of each record and mutable container in a state, by its `id`."""
    return {id(it): (path, it) for path, it in _walk(state, _PARTS_MAX) if isinstance(it, _CONTAINERS) or is_record(it)}


def own_copy(state: Any) -> Any:
    """Return a copy of a state that shares only its immutable values. An immutable state is its own copy."""
    if not any(_is_mutable(it) for _, it in _walk(state)):
        return state
    return copy.deepcopy(state, {id(it): it for it in _generated_values(state)})


def shared_part(state: Any, limit: int = sys.maxsize) -> str:
    """Describe a mutable object that a state holds in two places among `limit` parts, or return an empty string."""
    paths: dict[int, _Path] = {}
    for path, part in _walk(state, limit):
        if (first := paths.setdefault(id(part), path)) is not path and _is_mutable(part):
            one, other = (".".join(f"{key!s:.40}" for key in ("state", *it)) for it in (first, path))
            return f"{one} and {other} are one object, and come back as two"
    return ""


def has_new_date(first: Any, second: Any, stored: bytes) -> bool:
    """Return whether two loads of a state have each made a date that is not stored, as `date.today` does."""
    pairs = zip(_generated_values(first), _generated_values(second), strict=False)
    return any(type(a) is datetime.date and a is not b and a.isoformat().encode() not in stored for a, b in pairs)


def _generated_values(state: Any) -> list[Any]:
    children = (child for _, part in _walk(state) for _, child in _children(part))
    return [it for it in (state, *children) if type(it) in _GENERATED]


def _walk(state: Any, limit: int = sys.maxsize) -> Iterator[tuple[_Path, Any]]:
    """Yield each part that is no scalar, with its path. A part in two places comes twice, and its own parts once.

    The walk ends after about `limit` parts. One container may take a tenth of them.
    """
    found: list[tuple[_Path, Any]] = [((), state)]
    seen: set[int] = set()
    for path, part in found:
        yield path, part
        if len(found) < limit and id(part) not in seen and not _holds_only_scalars(part):
            seen.add(id(part))
            found += [((*path, key), it) for key, it in _children(part, limit // 10) if type(it) not in SCALARS]


def _holds_only_scalars(part: Any) -> bool:
    items: Collection[Any] = part.values() if isinstance(part, dict) else part
    return isinstance(part, (dict, *_SEQUENCES)) and SCALARS.issuperset(map(type, items))


def _children(value: Any, limit: int | None = None) -> Iterable[tuple[Any, Any]]:
    """Return a container's items or an object's attributes, with their keys. This evaluates no property."""
    kind = type(value)
    if issubclass(kind, dict):
        return [*itertools.islice(dict.items(value), limit)]
    if issubclass(kind, _SEQUENCES):
        return enumerate([*itertools.islice(value, limit)])
    if kind in SCALARS or issubclass(kind, _OPAQUE):
        return ()
    found: dict[str, Any] = {}
    with contextlib.suppress(AttributeError):
        found |= object.__getattribute__(value, "__dict__")
    for base in kind.__mro__:
        slots = vars(base).get("__slots__", ())
        for name in [slots] if isinstance(slots, str) else slots:
            if not name.startswith("__"):
                with contextlib.suppress(AttributeError):
                    found[name] = object.__getattribute__(value, name)
    return found.items()


def _find(value: Any, path: _Path) -> Any:
    try:
        for key in path:
            value = _child(value, key)
    except AttributeError, LookupError, TypeError:
        return _GONE
    return value


def _child(value: Any, key: Any) -> Any:
    if isinstance(value, dict) and key not in value:  # a `defaultdict` would add the key
        raise KeyError(key)
    return value[key] if isinstance(value, (dict, *_SEQUENCES)) else object.__getattribute__(value, key)


def _assign(holder: Any, key: Any, part: Any) -> None:
    if isinstance(holder, dict | list | collections.deque):
        holder[key] = part
    elif isinstance(holder, msgspec.Struct) and key in holder.__struct_fields__:
        msgspec.structs.force_setattr(holder, key, part)
    else:
        object.__setattr__(holder, key, part)


def _is_mutable(value: Any) -> bool:
    if isinstance(value, msgspec.Struct):
        return not value.__struct_config__.frozen
    if is_model_instance(value):
        return not value.model_config.get("frozen")
    return isinstance(value, _CONTAINERS) or (is_record(value) and not value.__dataclass_params__.frozen)
