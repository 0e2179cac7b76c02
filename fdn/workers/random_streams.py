"""Gives each copy of a random generator its own stream of numbers. Equal copies would all draw the same numbers.

A copy's seed derives from the original, so a seeded program stays repeatable.
"""

import copy
import hashlib
import pickle
import random
from collections.abc import Iterable
from typing import Any

from fdn.values.imported_modules import imported

__all__ = ("reduce_generator", "reseed")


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


def reseed(values: Iterable[Any], label: str) -> None:
    """Give each generator among `values` the stream of its copy with this label."""
    numpy_random = imported("numpy.random")
    for value in values:
        if (kind := type(value)) is random.Random:
            value.seed(_seed_from(value, label))
        elif numpy_random is not None and issubclass(kind, numpy_random.BitGenerator):
            value.state = kind(_seed_from(value, label)).state


def _seed_from(generator: Any, label: str) -> int:
    source = copy.copy(generator) if label else generator
    drawn = source.getrandbits(256) if isinstance(source, random.Random) else source.random_raw(8).tolist()
    return int.from_bytes(hashlib.sha256(ascii((drawn, label)).encode()).digest())
