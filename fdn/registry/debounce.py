"""Debounces a health check: the health changes only after consecutive worse, or consecutive better, results. Pure."""

from fdn.registry.instance import HEALTH_RANK, Health

__all__ = ("CheckState",)


class CheckState:
    """The debounced health of one check.

    Args:
        fall: Consecutive worse results that lower the health.
        rise: Consecutive better results that raise the health.

    Attributes:
        health: None until there is a result. The first result counts at once.
        in_doubt: Whether recent results contradict the health, so that the check should run again soon.
    """

    __slots__ = ("_fall", "_rise", "_streak", "health")

    def __init__(self, fall: int, rise: int) -> None:
        self._fall = fall
        self._rise = rise
        self._streak = 0  # consecutive results worse than `health`; negative for better ones
        self.health: Health | None = None

    @property
    def in_doubt(self) -> bool:
        return self._streak != 0

    def update(self, result: Health) -> bool:
        """Record a result, and return whether the health has changed."""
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
