"""Debounces a health check: the health changes only after consecutive equal results. Pure."""

from fdn.registry.instance import HEALTH_RANK, Health

__all__ = ("CheckState",)


class CheckState:
    """The standing of one check.

    Args:
        fall: Results in a row that have to be worse before it is.
        rise: Results in a row that have to be better before it is.

    Attributes:
        health: None until there is a result; the first is believed at once.
        in_doubt: Whether the last result was another: then it is worth looking again soon.
    """

    __slots__ = ("_fall", "_rise", "_streak", "health")

    def __init__(self, fall: int, rise: int) -> None:
        self._fall = fall
        self._rise = rise
        self._streak = 0  # results in a row that were worse than `health`, or, below 0, better
        self.health: Health | None = None

    @property
    def in_doubt(self) -> bool:
        return self._streak != 0

    def take(self, result: Health) -> bool:
        """Take in a result; returns whether the standing has changed."""
        if self.health is None:
            self.health = result
            return True
        change = HEALTH_RANK[result] - HEALTH_RANK[self.health]
        if change > 0:
            self._streak = max(self._streak, 0) + 1
        elif change < 0:
            self._streak = min(self._streak, 0) - 1
        else:
            self._streak = 0
        if self._streak in (self._fall, -self._rise):
            self.health, self._streak = result, 0
            return True
        return False
