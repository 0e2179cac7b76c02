"""Version comparison: `1.10` is after `1.9`, and `2.0-rc1` is before `2.0`."""

import functools
import re

__all__ = ("Version", "version_key")

Version = tuple[tuple[int, int, str], ...]
_PARTS = re.compile(r"\d+|[A-Za-z]+")
_CHARACTERS_MAX = 64  # further characters are ignored, so that a peer cannot cause long parsing
_DIGITS_MAX = 18
_END = (1, 0, "")
_KEPT_MAX = 4096


@functools.lru_cache(_KEPT_MAX)
def version_key(text: str) -> Version:
    """Return the sort key of a version string.

    Numbers compare by value. A word (`rc`, `beta`) sorts before the end of the version, which sorts before any further
    number: 1.2-rc1 < 1.2 < 1.2.1. Trailing zeros are ignored: 1.2 = 1.2.0. So is everything after a `+`, as in semantic
    versioning.
    """
    parts: list[tuple[int, int, str]] = []
    for part in _PARTS.findall(text[:_CHARACTERS_MAX].partition("+")[0].removeprefix("v")):
        if part[0].isdigit():
            parts.append((2, int(part[:_DIGITS_MAX]), ""))
        else:
            parts = [*_without_zeros(parts), (0, 0, part.lower())]
    return (*_without_zeros(parts), _END)


def _without_zeros(parts: list[tuple[int, int, str]]) -> list[tuple[int, int, str]]:
    while parts and parts[-1] == (2, 0, ""):
        parts.pop()
    return parts
