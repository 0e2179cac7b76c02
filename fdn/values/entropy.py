"""The sources of the random bytes and timestamps in fdn's ids.

A simulation in virtual time replaces both sources, so that its seed reproduces the ids. Keys, tokens and nonces must be
secret: they use `os.urandom` or `secrets`, and never this module.
"""

import os
import time
from collections.abc import Callable

__all__ = ("random_bits", "random_bytes", "use_sources", "wall_ms")

_Sources = tuple[Callable[[int], bytes], Callable[[], float]]
_sources: _Sources | None = None


def random_bytes(count: int) -> bytes:
    """Return random bytes for an id."""
    return os.urandom(count) if _sources is None else _sources[0](count)


def random_bits(count: int) -> int:
    """Return a random number below `2**count`, for an id."""
    return int.from_bytes(random_bytes((count + 7) // 8), "big") >> (-count % 8)


def wall_ms() -> int:
    """Return the milliseconds since 1970, for an id that sorts by time."""
    return time.time_ns() // 1_000_000 if _sources is None else int(_sources[1]() * 1000)


def use_sources(sources: _Sources | None = None) -> None:
    """Replace the sources by two functions: one for random bytes, one for seconds since 1970.

    None restores the system's.
    """
    global _sources
    _sources = sources


os.register_at_fork(after_in_child=use_sources)  # parent and child must not generate the same ids
