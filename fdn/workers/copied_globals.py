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

__all__ = ("CopiedGlobals",)

_UNDEFINED: Final = object()
_SCALARS: Final = (int, float, complex, str, bytes)
_CONTAINERS: Final = (list, dict, set)
_SEED_BITS_MAX: Final = 96  # numpy takes 128 bits from the system for a generator without a seed
_SPAWN_KEY: Final = 2**32 - 1  # keeps the derived streams apart from those of the program's own `spawn`


class _Variable(NamedTuple):
    """One global variable at the time of its copy."""

    namespace: dict[str, Any]
    value: Callable[[], Any]  # a weak reference if the value allows one
    content: str  # of a notebook's list, dict or set, or empty

    def is_changed(self, name: str) -> bool:
        """Return whether the variable has another value. A deleted variable has none."""
        if (present := self.namespace.get(name, _UNDEFINED)) is _UNDEFINED:
            return False
        if present is not (copied := self.value()):
            return not (type(present) is type(copied) and type(present) in _SCALARS and present == copied)
        return bool(self.content) and self.content != _content_of(present)


class _GeneratorCopies(NamedTuple):
    """The number of copies of one random generator, and its state at the last copy."""

    generator: object
    copies: int
    state: str


_generators: dict[str, _GeneratorCopies] = {}  # by the name of the variable


class CopiedGlobals:
    """Records the variables of one pickle. Pass `copy` to `fdn.workers.pickling.dumps`.

    Attributes:
        is_interactive: Whether the variables are those of a notebook or an interactive session.
    """

    def __init__(self) -> None:
        self.is_interactive = False
        self._variables: dict[str, _Variable] = {}
        self._assigned: set[str] = set()  # the functions' own state, which differs between processes on purpose
        self._generators: dict[int, object] = {}  # the generator that the pickle holds, by the id of the original

    def copy(self, function: FunctionType, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """Record the global variables of a function, and return the values to pickle."""
        namespace = function.__globals__
        if namespace.get("__name__") != "__main__":
            return values
        self.is_interactive = is_interactive(namespace)
        read, assigned = global_names(function.__code__)
        self._assigned |= assigned
        # a later cell may define a name
        for name in read if self.is_interactive else read & values.keys():
            value = values.get(name, _UNDEFINED)
            content = _content_of(value) if self.is_interactive else ""
            self._variables[name] = _Variable(namespace, _reference(value), content)
        if any("seed" in it.co_names for it in code_blocks(function.__code__)):  # it may seed the generator itself
            return values
        return {name: it if name in self._assigned else self._sent(name, it) for name, it in values.items()}

    def changed(self) -> str:
        """Return the name of a variable that has changed since its copy, or empty."""
        for name, variable in self._variables.items():
            if name not in self._assigned and variable.is_changed(name):
                return name
        return ""

    def _sent(self, name: str, value: object) -> object:
        if not _is_generator(value):
            return value
        if id(value) not in self._generators:
            self._generators[id(value)] = _next_copy(name, value)
        return self._generators[id(value)]


def _next_copy(name: str, generator: Any) -> object:
    """Return the generator for one more copy. Each further copy of an unseeded generator has a stream of its own."""
    last = _generators.get(name)
    if last is None or last.generator is not generator:
        last = _GeneratorCopies(generator, 0, "")
    state = _state_of(generator)
    _generators[name] = _GeneratorCopies(generator, last.copies + 1, state)
    bits: Any = getattr(generator, "bit_generator", None)
    seeds: Any = getattr(bits, "seed_seq", None)
    entropy = getattr(seeds, "entropy", None)
    if last.copies and isinstance(entropy, int) and entropy.bit_length() > _SEED_BITS_MAX:
        seeds = imported("numpy.random").SeedSequence(entropy, spawn_key=(*seeds.spawn_key, _SPAWN_KEY, last.copies))
        return type(generator)(type(bits)(seeds))
    if state == last.state:
        detail = "worker processes get equal copies of this random generator, which draw the same numbers"
        warn_in_process(GENERATOR_COPIED, f"the variable {name}", detail)
    return generator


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


def _content_of(value: object) -> str:
    return value_text(value, by_identity=True) if type(value) in _CONTAINERS else ""


def _reference(value: object) -> Callable[[], Any]:
    try:
        weak = weakref.ref(value)
    except TypeError:
        return lambda: value
    return lambda: _UNDEFINED if (alive := weak()) is None else alive
