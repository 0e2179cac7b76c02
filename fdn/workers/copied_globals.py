"""The variables of the main program that a pickle copies to a worker process.

A function of a script or notebook travels by value, with the global and enclosing variables that it reads. The pool
checks them before each call, so that no worker computes with a value that the program has changed. That check
is bounded. A map also compares a checksum of each whole variable, once at its start.
"""

import collections
import contextlib
import dataclasses
import functools
import operator
import pickle
import weakref
import zlib
from collections.abc import Callable, Mapping
from types import CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from fdn.values.arrays import is_array
from fdn.values.imported_modules import imported
from fdn.workers.code_digest import enclosing_names, global_names, is_interactive
from fdn.workers.pickling import LAZY_IMPORT
from fdn.workers.random_streams import generator_types

__all__ = ("CopiedGlobals",)

_UNDEFINED: Final = object()
_SCALARS: Final = (int, float, complex, str, bytes)
# The check runs before each call, so it reads only this much of each variable.
_ITEMS_MAX: Final = 1024
_ARRAY_BYTES_MAX: Final = 64 * 1024
_RECORD_MODULES: Final = ("__main__", "argparse", "types")  # their instances travel as their attributes


class _Variable(NamedTuple):
    """One variable at the time of its copy."""

    name: str
    read: Callable[[], Any]
    copied: Callable[[], Any]  # a weak reference if the value allows one
    contents: list[tuple[Any, tuple[Any, ...]]]  # each small container within the value, with its items
    checksum: int | None

    def is_changed(self, *, has_contents: bool) -> bool:
        """Return whether the variable has another value. A deleted variable has none.

        Args:
            has_contents: Whether a change in place counts too.
        """
        if (present := self.read()) is _UNDEFINED:
            return False
        if not _is_same(present, self.copied()):
            return True
        return has_contents and not all(_are_same(_items_of(it), items) for it, items in self.contents)


class CopiedGlobals:
    """Records the variables of one pickle. Pass `record` and `record_variable` to `fdn.workers.pickling.dumps`.

    Args:
        replace: Returns a true value for an object that stays in this process.

    Attributes:
        own_state: The variables that the functions change themselves. They differ between processes on purpose.
    """

    def __init__(self, replace: Callable[[Any], object] = lambda _: None) -> None:
        self._replace = replace
        self._differing: list[_Variable] = []  # by their checksums
        self.own_state: set[str] = set()
        self._variables: dict[object, _Variable] = {}  # by a global's name, or by the id of a cell
        self._assigned: set[str] = set()

    def record(self, function: FunctionType, values: Mapping[str, Any]) -> None:
        """Record the variables that travel with a function. `values` are the global ones."""
        namespace = function.__globals__
        if namespace.get("__name__") != "__main__":
            return
        for _, assigned, changed in (names := global_names(function), enclosing_names(function)):
            self._assigned |= assigned
            self.own_state |= assigned | changed
        # a later cell may define a name
        for name in names[0] if is_interactive(namespace) else names[0] & values.keys():
            self._watch(name, name, functools.partial(namespace.get, name, _UNDEFINED))
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._watch(id(cell), name, functools.partial(_value_in, cell))

    def record_variable(self, module: ModuleType, name: str) -> None:
        """Record a variable of an imported module that travels with the pickle."""
        full_name = f"{module.__name__}.{name}"
        self._watch(full_name, full_name, functools.partial(vars(module).get, name, _UNDEFINED))

    def changed(self) -> str:
        """Return the name of a variable that has changed since its copy, or empty."""
        for it in self._variables.values():
            if it.name not in self._assigned and it.is_changed(has_contents=it.name not in self.own_state):
                return it.name
        # the program may have restored a value since `compare_fully`
        self._differing = [it for it in self._differing if _checksum(it.read(), self._replace) != it.checksum]
        return self._differing[0].name if self._differing else ""

    def compare_fully(self, checksums: dict[int, int | None]) -> None:
        """Let `changed` report a change anywhere in a variable. A pool's workers share `checksums`, by a value's id."""
        self._differing = []
        for it in self._variables.values():
            if it.name not in self.own_state and (value := it.read()) is not _UNDEFINED:
                if id(value) not in checksums:
                    checksums[id(value)] = _checksum(value, self._replace)
                if checksums[id(value)] != it.checksum:
                    self._differing.append(it)

    def _watch(self, key: object, name: str, read: Callable[[], Any]) -> None:
        if key not in self._variables and type(value := read()) is not LAZY_IMPORT:  # its first use replaces it
            checksum = _checksum(value, self._replace)
            self._variables[key] = _Variable(name, read, _reference(value), _contents_of(value), checksum)


class _ChecksumPickler(pickle.Pickler):
    """Computes the CRC of a pickle that nobody loads. Code, proxied objects and generators count by identity."""

    def __init__(self, replace: Callable[[Any], object]) -> None:
        self.checksum = 0
        self._replace = replace
        self._opaque: tuple[type, ...] = (type, FunctionType, ModuleType, *generator_types())
        if (numpy_random := imported("numpy.random")) is not None:
            self._opaque += (numpy_random.RandomState,)  # its pickle repeats the state of its bit generator
        super().__init__(self, 5, buffer_callback=self.write)

    def write(self, data: Any) -> None:
        self.checksum = zlib.crc32(pickle.PickleBuffer(data).raw(), self.checksum)

    def reducer_override(self, value: Any) -> Any:
        if value is list or is_array(value):
            return NotImplemented
        if (items := _items_of(value)) is not None:
            return list, (), None, iter((type(value), *items))
        if not issubclass(type(value), self._opaque) and not self._replace(value):
            with contextlib.suppress(Exception):  # some values need cloudpickle
                if type(reduced := value.__reduce_ex__(5)) is tuple:
                    return reduced
        return list, (), None, iter((id(value),))


def _checksum(value: object, replace: Callable[[Any], object]) -> int | None:
    """Return the checksum of a whole value, or None if it cannot be read."""
    pickler = _ChecksumPickler(replace)
    with contextlib.suppress(Exception):
        pickler.dump(value)
        return pickler.checksum
    return None


def _value_in(cell: CellType) -> Any:
    with contextlib.suppress(ValueError):
        return cell.cell_contents
    return _UNDEFINED


def _is_same(one: object, other: object) -> bool:
    return one is other or (type(one) is type(other) and type(one) in _SCALARS and one == other)


def _are_same(present: tuple[Any, ...] | None, copied: tuple[Any, ...]) -> bool:
    if present is None or len(present) != len(copied):
        return False
    return all(map(operator.is_, present, copied)) or all(map(_is_same, present, copied))


def _contents_of(value: object) -> list[tuple[Any, tuple[Any, ...]]]:
    """Return the containers within a value with their items, the outer ones first, up to `_ITEMS_MAX` items."""
    contents = {}
    values: list[Any] = [value]
    for each in values:  # the list grows meanwhile
        if id(each) not in contents and (items := _items_of(each)) is not None:
            # an array counts as one item for each 64 bytes
            values += [None] * (each.nbytes // 64) if is_array(each) else items
            if len(values) > _ITEMS_MAX + 1:
                break
            contents[id(each)] = each, items
    return list(contents.values())


def _items_of(value: Any) -> tuple[Any, ...] | None:
    """Return what a small container, array or record holds. Return None for any other value."""
    kind = type(value)
    if issubclass(kind, dict):
        return (*dict.keys(value), *dict.values(value)) if len(value) <= _ITEMS_MAX else None
    if issubclass(kind, list | tuple | set | bytearray | collections.deque):
        return tuple(value) if len(value) <= _ITEMS_MAX else None
    if is_array(value):
        return (value.tobytes(),) if value.nbytes <= _ARRAY_BYTES_MAX else None
    if issubclass(kind, type):
        attributes = dict(vars(value)) if value.__module__ == "__main__" else None
    elif kind.__module__ in _RECORD_MODULES or dataclasses.is_dataclass(kind):
        state: Any = object.__getstate__(value) or {}
        attributes = (state[0] or {}) | state[1] if type(state) is tuple else dict(state)  # a pair if it has slots
    else:
        attributes = None
    if attributes is None:
        return None
    # Python and libraries fill such caches by themselves.
    return tuple(
        it
        for name, it in attributes.items()
        if not name[:1] == name[-1:] == "_" and type(getattr(kind, name, None)) is not functools.cached_property
    )


def _reference(value: object) -> Callable[[], Any]:
    try:
        weak = weakref.ref(value)
    except TypeError:
        return lambda: value
    return lambda: _UNDEFINED if (alive := weak()) is None else alive
