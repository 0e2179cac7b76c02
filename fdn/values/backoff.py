"""Exponential backoff: the one formula for a pause that grows with each failure.

It reads no clock and draws no random number. A caller that wants jitter passes its own draw, so a seed replays.
"""

from typing import Final, NamedTuple

__all__ = ("Backoff",)

_DOUBLINGS_MAX: Final = 64  # a higher power could overflow a float


class Backoff(NamedTuple):
    """A pause that doubles from `first_s` up to `max_s`.

    Attributes:
        jitter: The share of each pause that is random. It keeps senders that failed together from returning together.
    """

    first_s: float
    max_s: float
    jitter: float = 0.0

    def pause_s(self, failures: int, draw: float = 1.0) -> float:
        """Return the pause after the given number of consecutive failures, counted from 1.

        Args:
            draw: A random number from 0 to 1, for the jitter. 1 gives the longest pause.
        """
        longest_s: float = min(self.max_s, self.first_s * 2.0 ** min(failures - 1, _DOUBLINGS_MAX))
        return longest_s * (1 - self.jitter + self.jitter * draw)

    def after(self, pause_s: float) -> float:
        """Return the pause that follows `pause_s`, without jitter. The first pause follows 0."""
        return min(self.max_s, max(self.first_s, 2 * pause_s))
