"""The service checks of `fdn doctor`: it asks a running node whether the cluster's services are healthy."""

from typing import Final

from fdn.cli.connection import ask, connected
from fdn.cli.options import Invocation
from fdn.errors import Error
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict
from fdn.values.text import first_names

__all__ = ("examine_services",)

_SHOWN_MAX: Final = 5


def examine_services(invocation: Invocation) -> list[CheckResult]:
    """One line, if a node answers and there are services."""
    try:
        with connected(invocation) as client:
            rows = ask(client, "fdn.node.services")
    except Error:
        return []  # no node runs, or it refuses us: other checks report that
    if not rows:
        return []
    ill = sorted(f"{row['service']} on {row['node']}" for row in rows if row.get("health") == "critical")
    if not ill:
        return [CheckResult("services", Verdict.OK, f"{len(rows)} instances, none of them critical")]
    named = first_names(ill, _SHOWN_MAX)
    return [CheckResult("services", Verdict.WARN, f"critical: {named}", "`fdn service health` says why")]
