"""Suggests the name that a caller probably meant, in time that does not grow with the number of names.

A typing error leaves the beginning or the end of a name intact. The intended name is therefore next to the mistyped one
when names are sorted, or when they are sorted by their reversed spelling.
"""

import bisect
import itertools
from typing import Final

__all__ = ("NameHints",)

_NEIGHBOURS: Final = 3  # compared on each side, in each order
_SIMILARITY_MIN: Final = 0.39
_CHARACTERS_MAX: Final = 256  # the compared length of an unknown name, which a peer chooses


class NameHints:
    """A set of names that finds the closest one."""

    def __init__(self) -> None:
        self._features: dict[str, int] = {}
        self._forwards: list[str] = []
        self._backwards: list[str] = []

    def add(self, name: str) -> None:
        """Add a name that is not in the set."""
        self._features[name] = _features(name)
        bisect.insort(self._forwards, name)
        bisect.insort(self._backwards, name[::-1])

    def remove(self, name: str) -> None:
        del self._features[name]
        del self._forwards[bisect.bisect_left(self._forwards, name)]
        del self._backwards[bisect.bisect_left(self._backwards, name[::-1])]

    def closest(self, name: str) -> str:
        """The most similar name; empty if none is similar."""
        name = name[:_CHARACTERS_MAX]
        same_end = [each[::-1] for each in _around(self._backwards, name[::-1])]
        best, most, wanted = "", _SIMILARITY_MIN, _features(name)
        for candidate in (*_around(self._forwards, name), *same_end):
            features = self._features[candidate]
            similarity = (wanted & features).bit_count() / (wanted | features).bit_count()  # Jaccard
            if similarity > most:
                best, most = candidate, similarity
        return best

    def starting_with(self, prefix: str, count: int) -> list[str]:
        """The first `count` names that begin with `prefix`."""
        first = bisect.bisect_left(self._forwards, prefix)
        return [name for name in self._forwards[first : first + count] if name.startswith(prefix)]


def _around(names: list[str], name: str) -> list[str]:
    place = bisect.bisect_left(names, name)
    return names[max(0, place - _NEIGHBOURS) : place + _NEIGHBOURS]


def _features(name: str) -> int:
    """A bit for each letter of a name, and for each pair of adjacent letters."""
    bits = 0
    for first, second in itertools.pairwise(map(ord, f" {name[:_CHARACTERS_MAX].lower()} ")):
        # Bits 0 to 127 stand for letters. Pairs are hashed into the 887 bits above them.
        bits |= 1 << first % 128 | 1 << 128 + (first * 37 + second) % 887
    return bits & ~(1 << ord(" "))
