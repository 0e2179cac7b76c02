"""Pacing of task maintenance, such as expiry and deletion, across the partitions that one node leads.

A leader does maintenance in short ticks on the node's event loop. With a large backlog, the ticks of several leaders
would follow each other without a gap, and delay the requests.
"""

from typing import Final

__all__ = ("MaintenancePacer",)

_TICK_S_MAX: Final = 0.2  # a longer tick must have included a pause of the process, and is not charged in full


class MaintenancePacer:
    """Limits the maintenance of all leaders on one event loop to half of the loop's time, one tick after another."""

    def __init__(self) -> None:
        self._free_at = 0.0

    def next_delay_s(self, began_at: float, now: float) -> float:
        """Return the delay before a leader's next maintenance tick, and reserve the time for that tick.

        `began_at` is the start of the tick that has just left work undone.
        """
        tick_s = min(now - began_at, _TICK_S_MAX)
        begins_at = max(self._free_at, now + tick_s)
        self._free_at = begins_at + 2 * tick_s
        return begins_at - now
