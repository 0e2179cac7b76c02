"""A caller's concurrency limit for one service, by additive increase and multiplicative decrease (AIMD). Pure.

The limit starts at its upper bound, so a healthy service never meets it. The congestion signal is absolute. A reply is
*late* if it used more than half of its time limit, and took more than twice as long as the fastest reply. Each attempt
has one of these effects:

- A refusal or a timeout halves the limit.
- A late reply lowers the limit by a fifth. At the lower bound, its duration becomes the fastest reply instead.
- A reply within a quarter of its time limit raises the limit by 1.
- Any other reply raises it by `1 / limit`, but only while at least half of the limit is in use.

A decrease starts from the calls in flight, if they are fewer than the limit. As in TCP, one round of attempts lowers
the limit at most once: an attempt that began before the last decrease cannot lower it again.
"""

import math
from typing import Final

__all__ = ("CALLS_MAX", "AdaptiveLimit")

CALLS_MAX: Final = 1000  # the upper bound of a policy without `calls_max`
_AFTER_DROP: Final = 0.5
_AFTER_LATE: Final = 0.8
_LATE: Final = 0.5  # a reply is late after this share of the attempt's time limit
_QUEUED: Final = 2.0  # a reply was queued if it took this multiple of the fastest one
_PRIORITY_STEP: Final = 1 / 8  # share of the limit that each priority level adds


class AdaptiveLimit:
    """The number of calls that may be in flight, from `low` to `high`.

    Attributes:
        limit: The current limit for calls of priority 0.
    """

    def __init__(self, low: int, high: int) -> None:
        self._low, self._high = min(low, high), high
        self.limit = float(high)
        self._lowered_at = -math.inf
        self._fastest_s = math.inf

    def allowed(self, priority: int) -> int:
        """Return the number of calls in flight at which a call of this priority is shed."""
        return max(1, min(self._high, int(self.limit + priority * max(1.0, self.limit * _PRIORITY_STEP))))

    def on_reply(self, took_s: float, limit_s: float, in_flight: int, now: float) -> None:
        """Adjust the limit to a reply that took `took_s` of its time limit `limit_s`."""
        self._fastest_s = min(self._fastest_s, took_s)
        if took_s <= max(_LATE * limit_s, _QUEUED * self._fastest_s):
            if took_s <= _LATE * limit_s / 2:  # far from the time limit: recover even while the limit is not used
                self.limit = min(self._high, self.limit + 1)
            elif 2 * in_flight >= self.limit:
                self.limit = min(self._high, self.limit + 1 / self.limit)
        elif self.limit > self._low:
            self._lower(_AFTER_LATE, took_s, in_flight, now)
        elif now - took_s >= self._lowered_at:
            self._fastest_s = took_s  # fewer calls did not help, so this is the service's own speed

    def on_drop(self, took_s: float, in_flight: int, now: float) -> None:
        """Lower the limit after an attempt that the service refused, or that timed out."""
        self._lower(_AFTER_DROP, took_s, in_flight, now)

    def _lower(self, factor: float, took_s: float, in_flight: int, now: float) -> None:
        """Lower the limit by a factor, unless it was already lowered after this attempt began."""
        if now - took_s > self._lowered_at:
            self.limit, self._lowered_at = max(self._low, factor * min(self.limit, in_flight)), now
