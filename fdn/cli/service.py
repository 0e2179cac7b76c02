"""`fdn service`: list the cluster's services and their instances, and call them."""

import difflib
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import click

from fdn.cli.call_payloads import call, call_options
from fdn.cli.completers import complete_services
from fdn.cli.connection import connected, instances_of, living_members, member_client, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options, duration
from fdn.cli.output import CLIENT_COLUMN, Column, note, printable
from fdn.cli.service_dependencies import deps
from fdn.cli.service_health import HEALTH_COMMANDS
from fdn.cli.service_policy import command as policy_command
from fdn.cli.service_rates import GROUPINGS, emit_rates, read_rates
from fdn.cli.watch_loop import watch_option, watch_rows
from fdn.errors import Error, NotFound

__all__ = ("command",)

# An offer is one instance of a service: a row of `fdn.node.services`. Its `node` is the node's name, whereas a member's
# `node` is its id.
_OFFERS: Final = (
    Column("service"),
    Column("node"),
    CLIENT_COLUMN,
    Column("state"),
    Column("ready", show=lambda ready: "yes" if ready else "no"),
    Column("health", show=lambda health: health or "-"),
    Column("version", show=lambda version: version or "-"),
    Column("methods"),
    Column("capabilities", wide=True),
    Column("labels", wide=True, show=lambda labels: " ".join(f"{name}={value}" for name, value in labels.items())),
    Column("endpoint", wide=True),
    Column("weight", wide=True),
    Column("load", wide=True),
    Column("client", "CLIENT ID", wide=True, show=lambda id: id or "-", is_sparse=True),
)
_INFO: Final = ("service", "targets", "nodes", "clients", "versions", "capabilities")
_COUNTERS: Final = ("calls", "casts", "failed", "expired", "cancelled", "overloaded", "queued", "running")

_service_argument = click.argument("name", shell_complete=complete_services)


@examples("fdn service ls", "fdn service info math", "fdn service call math.add '[2, 3]'")
@click.group("service")
def command() -> None:
    """List, call and inspect the cluster's services."""


for _command in (policy_command, *HEALTH_COMMANDS):
    command.add_command(_command)


@examples(
    "fdn service ls",
    "fdn service ls math -o wide",
    "fdn service ls --match 'gpu & version>=1.2 & zone=eu'",
    "fdn service ls --watch --json",
)
@command.command("ls")
@cluster_options
@watch_option
@click.option("--match", metavar="EXPRESSION", help="List only matching instances; & is and, | or, ! not.")
@click.argument("name", required=False, shell_complete=complete_services)
@click.pass_obj
def ls(invocation: Invocation, /, name: str | None, match: str | None, watch: bool) -> None:
    """List service instances: one line for each node or client of each service. NAME shows one service.

    With --match a word asks for a capability or a label, and `=`, `!=`, `<`, `<=`, `>`, `>=` compare a label or
    `version`, `weight`, `load`, `health`, `status`, `node`, `service`.
    """
    matches = _match_predicate(match)

    def fetch(client: Any) -> list[dict[str, Any]]:
        return [row for row in instances_of(client, name) if matches(row)]

    if watch:
        # Never returns: it runs until Ctrl-C.
        watch_rows(invocation, _OFFERS, lambda: connected(invocation), fetch, key=("service", "node", "client"))
    with connected(invocation) as client:
        rows = fetch(client)
    invocation.emit(rows, *_OFFERS)


@examples("fdn service info math", "fdn service info math --json")
@command.command("info")
@cluster_options
@_service_argument
@click.pass_obj
def info(invocation: Invocation, /, name: str) -> None:
    """Show the methods, nodes and versions of service NAME."""
    with connected(invocation) as client:
        offers = _offers(client, name)
    targets = {f"{name}.{method}" for offer in offers for method in offer["methods"]}
    row = {
        "service": name,
        # A service without methods is called by its plain name.
        "targets": sorted(targets) or [name],
        "nodes": list(dict.fromkeys(offer["node"] for offer in offers)),
        "clients": [offer["client_name"] for offer in offers if offer.get("client")],
        "versions": sorted({offer["version"] for offer in offers if offer["version"]}),
        "capabilities": sorted({label for offer in offers for label in offer["capabilities"]}),
        "offers": offers,
    }
    invocation.emit(row, *(Column(key, key) for key in _INFO))


@examples("fdn service ping math", "fdn service ping math --timeout 500ms --json")
@command.command("ping")
@cluster_options
@_service_argument
@click.pass_obj
def ping(invocation: Invocation, /, name: str) -> int:
    """Ping the event loop of each node that offers service NAME, and show the round trip.

    A ping follows the path of a call, but runs no service code. Exit status 9 when a node does not answer.
    """
    with connected(invocation) as client:
        serving = {offer["node"] for offer in _offers(client, name)}
        members = [row for row in living_members(client) if row["name"] in serving]
        rows = [_ping_one(client, member, name) for member in members]
    invocation.emit(
        rows,
        Column("service"),
        Column("name", "NODE"),
        Column("state"),
        Column("answers"),
        Column("rtt_us", "RTT", show=lambda us: f"{us / 1000:.2f} ms"),
        Column("error", show=lambda error: error or "-"),
    )
    return ExitCode.OK if all(row["answers"] for row in rows) else ExitCode.DEGRADED


def _ping_one(client: Any, member: dict[str, Any], service: str) -> dict[str, Any]:
    row = {"service": service, "node": member["node"], "name": member["name"], "state": member["state"]}
    try:
        with member_client(client, member) as other:
            other.call("fdn.node.ping")  # opens the connection, and is not counted
            started = time.perf_counter()
            other.call("fdn.node.ping")
            rtt_us = round((time.perf_counter() - started) * 1e6, 1)
    except Error as error:
        return {**row, "answers": False, "rtt_us": None, "error": error.message}
    return {**row, "answers": True, "rtt_us": rtt_us, "error": ""}


@examples("fdn service stats", "fdn service stats math --json", "fdn service stats --by method --last 5m")
@command.command("stats")
@cluster_options
@click.argument("name", required=False, shell_complete=complete_services)
@click.option("--by", type=click.Choice(tuple(GROUPINGS)), help="Show only the merged figures, in these groups.")
@click.option("--last", type=duration, help="Show only the merged figures, of this period.")
@click.pass_obj
def stats(invocation: Invocation, /, name: str | None, by: str | None, last: float | None) -> int:
    """Count the calls and casts of service NAME on each node that offers it.

    A second table has each method's rate, errors and durations, merged over the cluster; with --json it needs --by.
    Without NAME the counters cover all services of a node. Exit status 9 when a node did not answer, or its event loop
    is blocked.
    """
    with connected(invocation) as client:
        offers = _offers(client, name) if name else send_request(client, "fdn.node.services")
        if by or last is not None:
            return emit_rates(invocation, read_rates(client, name, by or "method", last), by or "method", last)
        rates = None
        try:
            rates = None if invocation.is_json else read_rates(client, name, "method", None)
        except Error as error:  # the key may lack the permission
            note(printable(f"note: no merged figures: {error.message}"))
        services = {node: {o["service"] for o in offers if o["node"] == node} for node in {o["node"] for o in offers}}
        rows = [
            _stats_of(client, member, sorted(services[member["name"]]), name)
            for member in living_members(client)
            if member["name"] in services
        ]
    invocation.emit(
        rows,
        Column("name", "NODE"),
        *(Column(key) for key in _COUNTERS),
        Column("services", wide=True),
        Column("error", show=lambda error: error or "-"),
    )
    if rates is not None and (rates.series or rates.missing):
        click.echo()
        emit_rates(invocation, rates, "method", None)
    return ExitCode.DEGRADED if any(row["error"] for row in rows) else ExitCode.OK


def _stats_of(client: Any, member: dict[str, Any], services: Sequence[str], name: str | None) -> dict[str, Any]:
    row = {"node": member["node"], "name": member["name"], "services": services}
    no_counters = dict.fromkeys(_COUNTERS)
    try:
        with member_client(client, member) as other:
            work = send_request(other, "fdn.node.work")
    except Error as error:
        return {**row, **no_counters, "error": error.message}
    if work is None:
        return {**row, **no_counters, "error": "its event loop is blocked"}
    counts = work["dispatch"]
    # `counts` holds the node's totals, and under `services` the counters of each service.
    if name:
        counts = counts["services"].get(name, no_counters)  # an external service has no counters
    return {**row, **{key: counts[key] for key in _COUNTERS}, "error": ""}


@examples(
    "fdn service call math.add '[2, 3]'",
    'fdn service call math.add@n2 \'{"a": 2, "b": 3}\' --timeout 500ms',
)
@command.command("call")
@cluster_options
@call_options
@click.pass_obj
def service_call(invocation: Invocation, /, **options: Any) -> None:
    """Call TARGET (service.method, or service.method@node) on one of the nodes that offer it.

    BODY is the argument as JSON; @FILE reads it from a file, - from standard input. The result is printed as JSON. A
    handler's error and its remote traceback go to standard error.
    """
    call(invocation, **options)


def _match_predicate(match: str | None) -> Callable[[dict[str, Any]], bool]:
    """Return a predicate that tests a row of `fdn.node.services` against a `--match` expression."""
    if match is None:
        return lambda row: True
    from fdn.registry.match_expressions import parse_match
    from fdn.registry.registry_handlers import instance_from  # imported late: only --match needs the registry

    select = parse_match(match).select
    return lambda row: bool(select([instance_from(row)]))


command.add_command(deps)


def _offers(client: Any, name: str) -> list[dict[str, Any]]:
    """Return the instances of service `name`, sorted by node. Raise `NotFound` if there is none."""
    rows = send_request(client, "fdn.node.services")
    found = sorted((row for row in rows if row["service"] == name), key=lambda row: str(row["node"]))
    if not found:
        names = sorted({row["service"] for row in rows})
        near = difflib.get_close_matches(name, names, n=1, cutoff=0.6)
        hint = f'did you mean "{near[0]}"?' if near else "`fdn service ls` shows what is offered"
        raise NotFound(f'no node offers a service "{name}"', hint=hint, service=name)
    return found
