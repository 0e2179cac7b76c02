"""Gives each copy of a random generator its own stream of numbers. Equal copies would all draw the same numbers.

A copy's seed derives from the original, so a seeded program stays repeatable.
"""

import contextlib
import copy
import gc
import hashlib
import pickle
import random
import threading
from collections.abc import Iterator
from typing import Any

from fdn.values.imported_modules import imported

__all__ = ("ImportedStreams", "generator_types", "reduce_generator")


def reduce_generator(value: Any, label: str) -> Any:
    """Return the pickle reduction of a generator's copy, or None for any other value.

    Args:
        label: Distinguishes this copy from all others. If it is empty, the copy's seed is drawn from `value` instead.
            That advances `value`, and so suits only a copy that the program itself has ordered at this moment.
    """
    kind = type(value)
    if kind is random.Random:
        return kind, (_seed_from(value, label),)
    if issubclass(kind, random.Random) and not issubclass(kind, random.SystemRandom):
        (copied := copy.copy(value)).seed(_seed_from(value, label))
        return copied.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if (numpy_random := imported("numpy.random")) is None:
        return None
    if kind in (numpy_random.Generator, numpy_random.RandomState):
        return kind, (value._bit_generator,)
    return (kind, (_seed_from(value, label),)) if issubclass(kind, numpy_random.BitGenerator) else None


class ImportedStreams(threading.local):
    """Gives the generators that an import creates or seeds the streams of this worker.

    That happens when the outermost import ends, so the values that its modules draw are equal in all workers.
    """

    def __init__(self, label: str) -> None:
        self._label = label
        self.is_nested = False

    @contextlib.contextmanager
    def importing(self) -> Iterator[None]:
        """Reseed the new generators at the end of the block, and the global ones if the block has changed them."""
        older = _generators()
        global_seeds = self._global_seeds()
        with self.nested():
            yield
        changed = [it for it, seed in self._global_seeds().items() if global_seeds.get(it) != seed]
        for it in {*changed, *(it for key, it in _generators().items() if key not in older)}:
            if type(it) is random.Random:
                it.seed(_seed_from(it, self._label))
            elif not isinstance(it, random.Random):
                it.state = type(it)(_seed_from(it, self._label)).state

    @contextlib.contextmanager
    def nested(self) -> Iterator[None]:
        """Count this thread's imports within the block as parts of an outer import."""
        was_nested, self.is_nested = self.is_nested, True
        try:
            yield
        finally:
            self.is_nested = was_nested

    def _global_seeds(self) -> dict[Any, int]:
        generators = [vars(random)["_inst"]]
        if (numpy_random := imported("numpy.random")) is not None:
            generators.append(numpy_random.get_bit_generator())
        return {it: _seed_from(it, self._label) for it in generators}


def generator_types() -> tuple[type, ...]:
    """Return the base classes of the objects that hold a generator's state."""
    numpy_random = imported("numpy.random")
    return (random.Random, numpy_random.BitGenerator) if numpy_random else (random.Random,)


def _generators() -> dict[int, Any]:
    """Return this process's generators by id, without the frozen ones of the forkserver."""
    kinds = generator_types()
    return {id(it): it for it in gc.get_objects() if issubclass(type(it), kinds)}


def _seed_from(generator: Any, label: str) -> int:
    source = copy.copy(generator) if label else generator
    drawn = source.getrandbits(256) if isinstance(source, random.Random) else source.random_raw(8).tolist()
    return int.from_bytes(hashlib.sha256(ascii((drawn, label)).encode()).digest())
