"""The alerts' ledger from 0.1.0, whose alerts lack `builtin`."""

from msgspec.structs import replace

from fdn.services.alerts.alert_ledger import Alert
from fdn.services.alerts.settings import BUILTIN

__all__ = ("with_builtin",)


def with_builtin(alerts: dict[str, Alert]) -> dict[str, Alert]:
    """Mark the alerts of the kinds that that release has built in."""
    return {key: replace(it, builtin=True) if it.name in BUILTIN else it for key, it in alerts.items()}
