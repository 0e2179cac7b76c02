"""Hybrid logical clocks: timestamps close to wall time that never contradict causal order.

Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks" (OPODIS 2014). A timestamp is one integer:
milliseconds since 1970, followed by a 16-bit logical counter. The counter orders events within one millisecond, and
events while this machine's clock is behind another node's.
"""

from typing import Final

__all__ = ("HybridClock", "wall_ms_of")

_COUNT_BITS: Final = 16
_REMOTE_TIME_MAX: Final = 1 << 62  # in the year 4199; a later remote time does not move our clock


class HybridClock:
    """One node's hybrid logical clock."""

    def __init__(self) -> None:
        self._last = 0

    def tick(self, wall_ms: int) -> int:
        """Return the timestamp of a local event. It is later than every timestamp issued or received so far."""
        self._last = max(self._last + 1, wall_ms << _COUNT_BITS)
        return self._last

    def observe(self, time: int) -> None:
        """Advance the clock with a time received from another node."""
        if time < _REMOTE_TIME_MAX:
            self._last = max(self._last, time)


def wall_ms_of(time: int) -> int:
    """Return the physical part of a timestamp, in milliseconds since 1970."""
    return time >> _COUNT_BITS
