"""Exponential backoff: the shared formula for a delay that grows with each failure.

It reads no clock and draws no random number. A caller that wants jitter passes its own random number, so that a seeded
simulation is reproducible.
"""

from typing import Final, NamedTuple

__all__ = ("Backoff",)

_DOUBLINGS_MAX: Final = 64  # a higher power could overflow a float


class Backoff(NamedTuple):
    """A delay that doubles from `first_s` up to `max_s`.

    Attributes:
        jitter: The share of each delay that is random. It keeps senders that failed together from retrying together.
    """

    first_s: float
    max_s: float
    jitter: float = 0.0

    def delay_s(self, failures: int, draw: float = 1.0) -> float:
        """Return the delay after the given number of consecutive failures, counted from 1.

        Args:
            draw: A random number from 0 to 1, for the jitter. 1 gives the longest delay.
        """
        longest_s: float = min(self.max_s, self.first_s * 2.0 ** min(failures - 1, _DOUBLINGS_MAX))
        return longest_s * (1 - self.jitter + self.jitter * draw)

    def after(self, previous_s: float) -> float:
        """Return the delay that follows the delay `previous_s`, without jitter. Pass 0 to get the first delay."""
        return min(self.max_s, max(self.first_s, 2 * previous_s))
