"""Combines the results of one service's health checks. Pure."""

from fdn._dataclass import dataclass
from fdn.registry.instance import Health

__all__ = ("ServiceStanding",)


@dataclass(frozen=True, slots=True)
class ServiceStanding:
    """The combined health and readiness of one service.

    Attributes:
        health: The worst of those that tell of it.
        is_ready: Whether each has said something, and those of readiness pass.
        check: The one that decides; empty when all is well.
        said: What it said, in other words each time.
        is_known: Whether it has said anything.
    """

    health: Health = Health.PASSING
    is_ready: bool = True
    check: str = ""
    said: str = ""
    is_known: bool = True

    @property
    def note(self) -> str:
        """Return the human-readable reason for the health."""
        return f"{self.check}: {self.said}" if self.check else ""
