"""Hybrid logical clocks: timestamps close to wall time that never contradict causal order.

Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks" (OPODIS 2014). A time is one integer:
milliseconds since 1970, and 16 bits that count what happened within one, or while the clock of the machine was behind
another node's.
"""

from typing import Final

__all__ = ("HybridClock", "wall_ms_of")

_COUNT_BITS: Final = 16
_HEARD_MAX: Final = 1 << 62  # in the year 4199; a later remote time does not move our clock


class HybridClock:
    """One node's hybrid logical clock."""

    def __init__(self) -> None:
        self._last = 0

    def tick(self, wall_ms: int) -> int:
        """The time of something that happens here now: later than all that was seen."""
        self._last = max(self._last + 1, wall_ms << _COUNT_BITS)
        return self._last

    def heard(self, time: int) -> None:
        """Advance the clock with a time received from another node."""
        if time < _HEARD_MAX:
            self._last = max(self._last, time)


def wall_ms_of(time: int) -> int:
    """The milliseconds in a time."""
    return time >> _COUNT_BITS
