"""The combined result of one service's health checks. Pure."""

import msgspec

from fdn.registry.instance import Health

__all__ = ("ServiceCheckStatus",)


class ServiceCheckStatus(msgspec.Struct, frozen=True):
    """The combined health and readiness of one service.

    Attributes:
        health: The worst health among the checks that are not readiness checks.
        is_ready: Whether every check has a result, and all readiness checks pass.
        check: The name of the check that decides the status; empty if all pass.
        said: That check's latest note, whose wording may vary between runs.
        is_known: Whether every check has a result.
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
