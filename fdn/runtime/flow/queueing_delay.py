"""Estimates the queueing delay of a peer's messages without synchronised clocks. Pure.

A deadline travels as the remaining time, which ignores the time spent in sockets and in the network. Normally that time
is negligible. On an overloaded node it is seconds, and the node would work for callers that have already timed out.

The peer therefore sends a timestamp now and then. The difference from our clock is the sum of an unknown offset, the
base delay of the path, and the queueing delay. The minimum difference of the last five minutes estimates the first two,
and the rest is the queueing delay.

This is the one-way delay of LEDBAT (RFC 6817, section 3.4.2). Old minima expire, so that clock drift does no harm.
"""

from typing import Final

__all__ = ("QueueingDelay",)

_SPAN_S: Final = 30.0
_SPANS: Final = 10


class QueueingDelay:
    """The estimated queueing delay of one incoming connection.

    Attributes:
        age_s: The latest estimate: the seconds that messages spent in transit beyond the base delay.
    """

    __slots__ = ("_floors", "age_s")

    def __init__(self) -> None:
        self.age_s = 0.0
        self._floors: list[tuple[float, float]] = []  # (start time, minimum difference) of each span, oldest first

    def on_clock(self, theirs_s: float, now: float) -> None:
        """Update the estimate with a batch that was sent at `theirs_s` on the peer's clock."""
        difference = now - theirs_s
        if not self._floors or now - self._floors[-1][0] >= _SPAN_S:
            self._floors.append((now, difference))
            del self._floors[:-_SPANS]
        elif difference < self._floors[-1][1]:
            self._floors[-1] = self._floors[-1][0], difference
        self.age_s = difference - min(least for _, least in self._floors)
