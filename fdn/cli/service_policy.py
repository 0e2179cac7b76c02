"""`fdn service policy`: shows the call policies in use, with their circuit breakers and ejections."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import click

from fdn.cli.completers import complete_services
from fdn.cli.connection import connected, living_members, member_client, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.errors import Error

__all__ = ("command",)

_COUNTERS: Final = ("under_way", "calls", "refused", "failed", "retried", "out_of_budget", "hedged", "hedges_won")


@examples("fdn service policy", "fdn service policy math --instances", "fdn service policy --json")
@click.command("policy")
@cluster_options
@click.option("--instances", is_flag=True, help="Show each instance's state, as its callers see it.")
@click.argument("name", required=False, shell_complete=complete_services)
@click.pass_obj
def command(invocation: Invocation, /, name: str | None, instances: bool) -> int:
    """Show the call policies in use for service NAME, or for all services: one line per calling node.

    The circuit breaker is closed, open (calls are refused), or on trial (one call at a time). An instance is in, out
    (ejected after failed calls), or on trial. Services that are called without a policy are not listed. Exit status 9
    when a breaker is not closed, an instance is out, or a node did not answer.
    """
    rows: list[dict[str, Any]] = []
    with connected(invocation) as client:
        members = living_members(client)
        names = {row["node"]: row["name"] for row in members}
        for member in members:
            try:
                with member_client(client, member) as other:
                    work = send_request(other, "fdn.node.work")
            except Error as error:
                rows.append({"caller": member["name"], "error": error.message})
                continue
            services = ((work or {}).get("services") or {}).get("services", {})
            for service, service_state in sorted(services.items()):
                if name in (None, service):
                    found = _instances(service_state, names) if instances else _policies(service_state)
                    rows += [{"caller": member["name"], "service": service, **row, "error": ""} for row in found]
    shown = (
        (Column("instance"), Column("state"), Column("calls"), Column("latency_ms"), Column("failures"))
        if instances
        else (Column("policy"), Column("breaker"), *(Column(key) for key in _COUNTERS), Column("limit"))
    )
    errors = Column("error", show=lambda text: text or "-", wide=not any(row["error"] for row in rows))
    invocation.emit(rows, Column("caller"), Column("service"), *shown, errors)
    if not rows:
        note("no caller has used a policy yet; callers set one in fdn.toml: [services.NAME]")
    is_healthy = all(
        not row["error"] and row.get("breaker", "closed") == "closed" and row.get("state") != "out" for row in rows
    )
    return ExitCode.OK if is_healthy else ExitCode.DEGRADED


def _policies(service_state: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    for policy, counted in sorted(service_state["policies"].items()):
        yield {"policy": policy, "limit": 0, **counted}


def _instances(service_state: Mapping[str, Any], names: Mapping[str, str]) -> Iterator[dict[str, Any]]:
    from fdn.registry.balancing.pool import SHOWN_MAX

    if len(service_state["instances"]) >= SHOWN_MAX:
        note(f"note: a caller reports at most {SHOWN_MAX} instances: the failing ones, then the busiest")
    for node, seen in sorted(service_state["instances"].items(), key=lambda one: names.get(one[0], one[0])):
        yield {"instance": names.get(node, node), **seen}
