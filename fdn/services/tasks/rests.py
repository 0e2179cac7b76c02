"""Spaces the turns in which the partitions of one node expire and delete tasks, so that requests pass between them."""

from typing import Final

__all__ = ("ChoreRests",)

_TURN_S_MAX: Final = 0.2  # a longer turn has met a pause of the process


class ChoreRests:
    """Gives the chores of all leaders on one event loop half of its time, one turn after the other."""

    def __init__(self) -> None:
        self._free_at = 0.0

    def rest_s(self, began_at: float, now: float) -> float:
        """Return the pause after a turn that has left work, and reserve the time for the next turn."""
        turn_s = min(now - began_at, _TURN_S_MAX)
        begins_at = max(self._free_at, now + turn_s)
        self._free_at = begins_at + 2 * turn_s
        return begins_at - now
