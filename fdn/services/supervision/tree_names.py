"""The default names of trees with one permanent child. Each start of a program derives the same names."""

import hashlib
import itertools
from collections.abc import Iterator
from typing import Final

import msgspec

from fdn.services.supervision.requests import ChildSpec

__all__ = ("free_names",)

_TAKEN_MAX: Final = 10_000


def free_names(child: ChildSpec, purpose: object, taken: set[str]) -> Iterator[str]:
    """Yield the names for a child in the order of their ordinals, without those in `taken`.

    Args:
        purpose: Further facts of the spawn that make it another tree.
        taken: The names that the caller has spawned. If it is full, there is no further name.
    """
    identity = hashlib.blake2b(msgspec.msgpack.encode([child.without_notes(), purpose]), digest_size=4)
    for ordinal in itertools.takewhile(lambda _: len(taken) < _TAKEN_MAX, itertools.count()):
        digest = identity.copy()
        digest.update(b"%d" % ordinal)
        if (name := f"{child.function}-{digest.hexdigest()}") not in taken:
            yield name
