"""The service check of `fdn doctor`: queries a running node for the health of the cluster's services."""

from typing import Final

from fdn.cli.cluster_queries import format_runner
from fdn.cli.connection import connected, send_request
from fdn.cli.options import Invocation
from fdn.errors import Error
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict
from fdn.values.text import first_names

__all__ = ("examine_services",)

_SHOWN_MAX: Final = 5


def examine_services(invocation: Invocation) -> list[CheckResult]:
    """Return one result that names the critical instances, or no result without a node or without services."""
    try:
        with connected(invocation) as client:
            rows = send_request(client, "fdn.node.services")
    except Error:
        return []  # no node runs, or it refuses this client: other checks report that
    if not rows:
        return []
    critical = sorted(f"{row['service']} on {format_runner(row)}" for row in rows if row.get("health") == "critical")
    if not critical:
        return [CheckResult("services", Verdict.OK, f"{len(rows)} instances, none of them critical")]
    named = first_names(critical, _SHOWN_MAX)
    return [CheckResult("services", Verdict.WARN, f"critical: {named}", "`fdn service health` says why")]
