"""The global variables of the main program that a pickle copies to a worker process.

A function of a script or notebook travels by value, with the variables that it reads. A copy has two traps: it misses
a later change of the variable, and each copy of a random generator draws the same numbers.
"""

import random
import weakref
from collections.abc import Callable, Mapping
from types import FunctionType
from typing import Any, Final, NamedTuple

from fdn.scopes.scope_blocks import warn_in_process
from fdn.values.imported_modules import imported
from fdn.warnings.work import GENERATOR_COPIED
from fdn.workers.code_digest import code_blocks, global_names, is_interactive, value_text
from fdn.workers.pickling import LAZY_IMPORT

__all__ = ("CopiedGlobals",)

_UNDEFINED: Final = object()
_SCALARS: Final = (int, float, complex, str, bytes)
_CONTAINERS: Final = (list, dict, set)
_ITEMS_MAX: Final = 256
_SEEDING: Final = frozenset(("seed", "spawn", "jumped", "advance"))  # methods that select a stream of numbers


class _Variable(NamedTuple):
    """One global variable at the time of its copy."""

    namespace: dict[str, Any]
    value: Callable[[], Any]  # a weak reference if the value allows one
    content: str  # of a notebook's list, dict or set, or empty

    def is_changed(self, name: str, *, has_content: bool) -> bool:
        """Return whether the variable has another value. A deleted variable has none.

        Args:
            has_content: Whether a change in place counts too.
        """
        if (present := self.namespace.get(name, _UNDEFINED)) is _UNDEFINED:
            return False
        if present is not (copied := self.value()):
            return not (type(present) is type(copied) and type(present) in _SCALARS and present == copied)
        return has_content and bool(self.content) and self.content != _content_of(present)


_copied_states: dict[str, str] = {}  # of each random generator at its last copy, by the name of the variable


class CopiedGlobals:
    """Records the variables of one pickle. Pass `record` to `fdn.workers.pickling.dumps`.

    Attributes:
        is_interactive: Whether the variables are those of a notebook or an interactive session.
        own_state: The variables that the functions change themselves. They differ between processes on purpose.
    """

    def __init__(self) -> None:
        self.is_interactive = False
        self.own_state: set[str] = set()
        self._variables: dict[str, _Variable] = {}
        self._assigned: set[str] = set()
        self._generators: set[int] = set()  # the ids of the random generators in the pickle

    def record(self, function: FunctionType, values: Mapping[str, Any]) -> None:
        """Record the global variables that travel with a function."""
        namespace = function.__globals__
        if namespace.get("__name__") != "__main__":
            return
        self.is_interactive = is_interactive(namespace)
        read, assigned, changed = global_names(function)
        self._assigned |= assigned
        self.own_state |= assigned | changed
        # a later cell may define a name
        for name in read if self.is_interactive else read & values.keys():
            if type(value := values.get(name, _UNDEFINED)) is LAZY_IMPORT:  # its first use replaces it
                continue
            content = _content_of(value) if self.is_interactive else ""
            self._variables[name] = _Variable(namespace, _reference(value), content)
        if not any(_SEEDING.intersection(it.co_names) for it in code_blocks(function.__code__)):
            for name, value in values.items():
                if name not in self.own_state and _is_generator(value) and id(value) not in self._generators:
                    self._generators.add(id(value))
                    _warn_of_equal_copy(name, value)

    def changed(self) -> str:
        """Return the name of a variable that has changed since its copy, or empty."""
        for name, variable in self._variables.items():
            if name not in self._assigned and variable.is_changed(name, has_content=name not in self.own_state):
                return name
        return ""


def _warn_of_equal_copy(name: str, generator: object) -> None:
    """Warn if the last copy of a generator had the present state.

    fdn cannot reseed the copy, because numpy does not record whether the program has chosen the seed or the state.
    """
    state = _state_of(generator)
    if _copied_states.get(name) == state:
        detail = "worker processes get equal copies of this random generator, which draw the same numbers"
        warn_in_process(GENERATOR_COPIED, f"the variable {name}", detail)
    _copied_states[name] = state


def _state_of(generator: Any) -> str:
    if isinstance(generator, random.Random):
        return repr(generator.getstate())
    if hasattr(generator, "bit_generator"):
        return repr(generator.bit_generator.state)
    return repr(generator.get_state(legacy=False))


def _is_generator(value: object) -> bool:
    numpy_random = imported("numpy.random")
    kinds = (random.Random, numpy_random.Generator, numpy_random.RandomState) if numpy_random else (random.Random,)
    return type(value) in kinds


def _content_of(value: Any) -> str:
    """Describe a small container. This runs before each call, so large inner containers count by identity."""
    if type(value) not in _CONTAINERS or len(value) > _ITEMS_MAX:
        return ""
    items = tuple(value.values() if type(value) is dict else value)
    inner_items = sum(len(it) for it in items if type(it) in (*_CONTAINERS, tuple, frozenset))
    return value_text(value, 2 if inner_items <= _ITEMS_MAX else 1, by_identity=True)


def _reference(value: object) -> Callable[[], Any]:
    try:
        weak = weakref.ref(value)
    except TypeError:
        return lambda: value
    return lambda: _UNDEFINED if (alive := weak()) is None else alive
