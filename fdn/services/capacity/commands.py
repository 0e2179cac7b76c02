"""`fdn capacity`: each service's knee (the rate at which one instance saturates), and the instances for next week."""

from typing import Final

import click

from fdn.cli.cluster_queries import request_cluster_typed
from fdn.cli.completers import complete_services
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note, printable
from fdn.errors import BadRequest
from fdn.services.capacity.requests import GetCapacity
from fdn.system_requests.typed import plain

__all__ = ("command",)


def _rate(value: float | None) -> str:
    return "-" if value is None else f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


_KNEE: Final = (Column("knee_per_s", "KNEE/S", show=_rate), Column("bottleneck", show=lambda text: text or "-"))
_SERVICES: Final = (
    Column("service"),
    Column("instances"),
    *_KNEE,
    Column("rate_per_s", "NOW/S", show=_rate),
    Column("peak_per_s", "PEAK/S", show=_rate),
    Column("forecast_per_s", "NEXT WEEK/S", show=_rate),
    Column("needed"),
    Column("notes", show=lambda notes: "; ".join(notes) or "-"),
)
_NODES: Final = (
    Column("service"),
    Column("node"),
    *_KNEE,
    Column("load_seen", "LOAD SEEN", show=lambda share: f"{share:.0%}"),
    Column("calls"),
)


@examples("fdn capacity", "fdn capacity orders --instances", "fdn capacity --utilization 50% --json")
@click.command("capacity")
@cluster_options
@click.option("--utilization", metavar="SHARE", help="Plan for this share of the knee at the peak, such as 70%.")
@click.option("--instances", is_flag=True, help="Show the knee of each instance.")
@click.argument("service", default="", shell_complete=complete_services)
@click.pass_obj
def command(invocation: Invocation, /, utilization: str | None, instances: bool, service: str) -> int:
    """Show each service's knee, and the instances that next week needs.

    The knee is the rate at which one instance saturates. It comes from the history of normal traffic; the command
    sends no load. NOW, PEAK and NEXT WEEK count all instances. Exit status 9 when a member did not answer.
    """
    request = GetCapacity(service.strip(), None if utilization is None else _share(utilization))
    with connected(invocation) as client:
        report = plain(request_cluster_typed(client, request))
    silent = {name: reason for name, reason in report["missing"].items() if reason != "left"}
    for name, reason in silent.items():
        note(printable(f"note: no answer from {name} ({reason})"))
    if instances:
        invocation.emit([node for it in report["services"] for node in it["nodes"]], *_NODES)
    else:
        invocation.emit(report["services"], *_SERVICES)
    if not report["services"]:
        note("no member that answered offers a service" if silent else "no member offers a service")
    return ExitCode.DEGRADED if silent else ExitCode.OK


def _share(text: str) -> float:
    """Parse a share that is written as 0.7, 70 or 70%."""
    try:
        number = float(text.strip().removesuffix("%").replace(",", "."))
    except ValueError:
        number = 0.0
    share = number / 100 if number > 1 or "%" in text else number
    if not 0.05 <= share <= 1:
        raise BadRequest(f"--utilization {text}", hint="pass a share from 5% to 100%, such as 70%")
    return share
