"""`fdn service health`, `register`, `deregister` and `drain`: the health and registration of services."""

from typing import Any, Final

import click

from fdn.cli.completers import complete_services, node_option
from fdn.cli.connection import connected, instances_of, member_client, members_of, node_client, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import CLIENT_COLUMN, Column, note
from fdn.errors import BadRequest, Denied, Error, NotFound

__all__ = ("HEALTH_COMMANDS",)

_HEALTH: Final = (
    Column("service"),
    Column("node"),
    CLIENT_COLUMN,
    Column("health"),
    Column("ready", show=lambda ready: "yes" if ready else "no"),
    Column("load", show=lambda load: f"{load:.0%}"),
    Column("note", "WHY", show=lambda why: why or "-"),
    Column("checks", wide=True, show=lambda checks: ", ".join(map(_format_check, checks)) or "-"),
)
_INSTANCE_COLUMNS: Final = (Column("service"), Column("node"))


@examples("fdn service health", "fdn service health math -o wide", "fdn service health --json")
@click.command("health")
@cluster_options
@click.argument("name", required=False, shell_complete=complete_services)
@click.pass_obj
def health(invocation: Invocation, /, name: str | None) -> int:
    """Show the health of each instance of service NAME, or of all services; `-o wide` shows each check.

    `ready` shows whether an instance accepts new work; `health` is the result of its checks. Exit status 9 when an
    instance is critical.
    """
    with connected(invocation) as client:
        rows = instances_of(client, name)
        if name is not None and not rows:
            raise NotFound(f'no node offers a service "{name}"', hint="`fdn service ls` shows what is offered")
        checks: dict[str, list[dict[str, Any]]] = {}
        for member in members_of(client):
            # Both are node ids. In a service's row, `node` is the node's name.
            if any(row["id"] == member["node"] for row in rows):
                checks[member["node"]] = _checks(client, member)
    for row in rows:
        own = () if row["client"] else checks.get(row["id"], ())  # a client runs its own checks
        row["checks"] = [check for check in own if check["service"] == row["service"]]
    invocation.emit(rows, *_HEALTH)
    return ExitCode.DEGRADED if any(row["health"] == "critical" for row in rows) else ExitCode.OK


@examples(
    "fdn service register db --endpoint 10.0.0.5:5432 --label role=primary --check tcp:",
    "fdn service register shop --endpoint 10.0.0.6:80 --check http:/health --node n2",
)
@click.command("register")
@cluster_options
@node_option
@click.option("--endpoint", required=True, metavar="HOST:PORT", help="Address of the service.")
@click.option("--version", default="", help="Version of the service.")
@click.option(
    "--capability", "capabilities", multiple=True, metavar="WORD", help="A capability of the service. May be repeated."
)
@click.option("--label", "labels", multiple=True, metavar="NAME=VALUE", help="A label of the service. May be repeated.")
@click.option("--weight", default=1, show_default=True, type=click.IntRange(1, 1000), help="Load balancing weight.")
@click.option("--check", "checks", multiple=True, metavar="WHAT", help="tcp:, http:/PATH or a URL. May be repeated.")
@click.argument("name")
@click.pass_obj
def register(
    invocation: Invocation, /, name: str, node: str | None, labels: tuple[str, ...], **registration: Any
) -> None:
    """Register the external service NAME at a node, which announces it and runs its health checks.

    The node stores the registration in its data directory, until you deregister it. `tcp:` and `http:/PATH` check the
    service's endpoint. A node has one endpoint for each NAME, so another endpoint replaces the former one.
    """
    pairs = {label: value for label, _, value in (label.partition("=") for label in labels)}
    with node_client(invocation, node) as client:
        node, endpoint = client.node["name"], registration["endpoint"]
        former = _registered_instance(client, name)
        is_stored = send_request(client, "fdn.node.register", {"service": name, "labels": pairs, **registration})
        invocation.emit({"service": name, "node": node}, *_INSTANCE_COLUMNS)
        if former and former["endpoint"] != endpoint:
            note(f"note: {endpoint} replaces {former['endpoint']}; to keep both, register one at another --node")
        elif _is_drained(former) and _is_drained(_registered_instance(client, name)):
            note(f"note: {name} stays drained until `fdn service drain {name}@{node} --undo`")
        if not is_stored:
            note(f"note: the registration ends when {node} stops; to keep it, choose a --node with a data directory")


@examples("fdn service deregister db", "fdn service deregister db@n2")
@click.command("deregister")
@cluster_options
@click.argument("name", shell_complete=complete_services)
@click.pass_obj
def deregister(invocation: Invocation, /, name: str) -> None:
    """Deregister the external service NAME. Write NAME@node if several nodes have registered it."""
    _request_at_instance(invocation, name, "fdn.node.deregister")


@examples("fdn service drain math@n2", "fdn service drain math@n2 --undo")
@click.command("drain")
@cluster_options
@click.option("--undo", is_flag=True, help="Send calls to the instance again.")
@click.argument("name", shell_complete=complete_services)
@click.pass_obj
def drain(invocation: Invocation, /, name: str, undo: bool) -> None:
    """Send no new calls to one instance of NAME, such as math@n2; calls in progress finish.

    Its node's other services go on. It lasts until --undo, or until the node starts again.
    """
    _request_at_instance(invocation, name, "fdn.node.resume" if undo else "fdn.node.hold")


HEALTH_COMMANDS: Final = (health, register, deregister, drain)


def _request_at_instance(invocation: Invocation, name: str, request: str) -> None:
    """Send `request` to the node of one instance, named as SERVICE@NODE, or as SERVICE if it is on one node only."""
    service, _, node = name.partition("@")
    with connected(invocation) as client:
        rows = [row for row in send_request(client, "fdn.node.services") if row["service"] == service]
    nodes = {row["node"] for row in rows}
    for row in rows if node and node not in nodes else ():
        if node in (row.get("client"), row.get("client_name")):
            raise BadRequest(
                f"{node} is a client of {row['node']}, and this command acts on a whole node",
                hint=f"call `drain()` in that client, or name {service}@{row['node']} for all instances on that node",
            )
    if not nodes:
        raise NotFound(f'no node offers a service "{service}"', hint="`fdn service ls` shows what is offered")
    if not node and len(nodes) > 1:
        raise BadRequest(f"{service} is on {', '.join(sorted(nodes))}", hint=f"say which: {service}@{min(nodes)}")
    with node_client(invocation, node or nodes.pop()) as client:
        send_request(client, request, service)
        invocation.emit({"service": service, "node": client.node["name"]}, *_INSTANCE_COLUMNS)


def _registered_instance(client: Any, service: str) -> dict[str, Any]:
    """Return the connected node's external instance of a service; empty if it has none, or if the key may not read."""
    try:
        rows = send_request(client, "fdn.node.services")
    except Denied:
        return {}
    wanted = (service, client.node["name"], True)
    return next((row for row in rows if (row["service"], row["node"], row.get("external")) == wanted), {})


def _is_drained(instance: dict[str, Any]) -> bool:
    """Return whether an operator holds the instance. Every other cause of unreadiness has a note."""
    return bool(instance) and not instance["ready"] and not instance["note"]


def _checks(client: Any, member: dict[str, Any]) -> list[dict[str, Any]]:
    try:
        with member_client(client, member) as other:
            checks: list[dict[str, Any]] = send_request(other, "fdn.node.checks")
            return checks
    except Error as error:
        note(f"{member['name']} does not report its checks: {error.message}")
        return []


def _format_check(check: dict[str, Any]) -> str:
    return f"{check['check']} {check['health'] or 'unknown'} ({check['note']})"
