"""`fdn clients`: the clients of the cluster."""

from collections.abc import Mapping
from typing import Any, Final

import click

from fdn.cli.cluster_queries import echo, request_cluster_typed
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note, printable
from fdn.errors import NotFound
from fdn.services.clients.requests import ListClients

__all__ = ("command",)

_NAMES_WIDTH: Final = 40  # characters of the names in one cell
_COLUMNS: Final = (
    Column("name"),
    Column("id"),
    Column("language", show=lambda language: language or "-"),
    Column("node"),
    Column("state"),
    Column("services"),
    Column("subscriptions"),
    Column("backlog"),
    Column("dropped"),
)
_SERVICES: Final = (Column("name", "SERVICE"), Column("running"), Column("backlog"), Column("dropped"))
_SUBSCRIPTIONS: Final = (
    Column("name", "SUBSCRIPTION"),
    Column("queue", show=lambda queue: queue or "-"),
    Column("backlog"),
    Column("dropped"),
)


@examples("fdn clients", "fdn clients worker-1", "fdn clients --json")
@click.command("clients")
@cluster_options
@click.option("-n", "--limit", type=click.IntRange(1, 10_000), default=1000, help="Clients to list (default 1000).")
@click.argument("client", default="")
@click.pass_obj
def command(invocation: Invocation, /, client: str, limit: int) -> None:
    """List the cluster's clients, with their services and subscriptions.

    BACKLOG counts the messages that wait for a client's handlers, and DROPPED those that full queues have dropped.
    Clients with either come first. CLIENT, a name or an id, shows each service and subscription with its own figures.
    """
    with connected(invocation) as own:
        try:
            reply = request_cluster_typed(own, ListClients(client=client, omit=own.id, limit=limit))
        except NotFound as error:
            message = f"node {own.node_name} cannot list clients: {error.message}"
            raise NotFound(message, hint="upgrade it, or pass --join with an upgraded node") from None
    rows = reply["clients"]
    missing = {name: why for name, why in reply["missing"].items() if why["reason"] != "left"}
    for name, why in missing.items():
        note(printable(f"note: the clients of {name} are unknown ({why['reason']}): {why['detail']}"))
    if reply["total"] > len(rows):
        note(f"note: {len(rows)} of {reply['total']} clients are shown; --limit shows more")
    if client and not rows:
        where = "the nodes that have answered" if missing else "the cluster"
        raise NotFound(f"no client of {where} has the name or id {client!r}", hint="`fdn clients` lists them")
    if invocation.is_json:
        invocation.emit(rows)
    elif client:
        for number, row in enumerate(rows):
            echo(*[""] * bool(number))
            _print_details(invocation, row)
    else:
        names = ({kind + "s": _names(row, kind) for kind in ("service", "subscription")} for row in rows)
        invocation.emit([row | each for row, each in zip(rows, names, strict=True)], *_COLUMNS)


def _print_details(invocation: Invocation, row: Mapping[str, Any]) -> None:
    counts = {"services": row["service_count"], "subscriptions": row["subscription_count"]}
    invocation.emit({**row, **counts}, *_COLUMNS)
    for kind, columns in (("services", _SERVICES), ("subscriptions", _SUBSCRIPTIONS)):
        if row[kind]:
            echo("")
            invocation.emit(row[kind], *columns)
        if (omitted := (counts[kind] or 0) - len(row[kind])) > 0:
            note(f"note: {omitted} further {kind} are left out")


def _names(row: Mapping[str, Any], kind: str) -> str | None:
    """Return the cell of a client's services or subscriptions: as many names as fit, and the number of the others."""
    names = [it["name"] for it in row[f"{kind}s"]]
    while len(names) > 1 and len(", ".join(names)) > _NAMES_WIDTH:
        names.pop()
    text = ", ".join(names)
    more = (row[f"{kind}_count"] or 0) - len(names)
    return (text if len(text) <= _NAMES_WIDTH else f"{text[:_NAMES_WIDTH]}...") + f" +{more}" * bool(more) or None
