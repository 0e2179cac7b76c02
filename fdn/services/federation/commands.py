"""`fdn federation`: links to other clusters."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from fdn.cli.completers import complete_members
from fdn.cli.connection import connected, node_client, request_each_member, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note

__all__ = ("command",)

_COLUMNS: Final = (
    Column("link"),
    Column("cluster"),
    Column("node", "GATEWAY HERE"),
    Column("state"),
    Column("for_s", "FOR", show=lambda seconds: f"{seconds:.0f} s"),
    Column("gateway", "GATEWAY THERE", show=lambda gateway: gateway or "-"),
    Column("rtt_s", "RTT", show=lambda rtt_s: f"{rtt_s * 1000:.2f} ms" if rtt_s else "-"),
    Column("services", "IMPORTED", show=lambda names: str(len(names))),
    Column("exported", show=lambda names: str(len(names))),
    Column("calls", wide=True),
    Column("events", wide=True),
    Column("reason", show=lambda reason: reason or "-"),
)

_node_option = click.option(
    "--node",
    metavar="NAME",
    shell_complete=complete_members,
    help="The gateway to change (default: the node that answers).",
)


@examples("fdn federation ls", "fdn federation link west 10.2.0.1:7400 --export 'billing.>'")
@click.group("federation")
def command() -> None:
    """Link this cluster to other clusters, and show the links' state.

    Changes last until the gateway stops. To keep them, add [federation.NAME] to its settings.
    """


@examples("fdn federation ls", "fdn federation ls -o wide", "fdn federation ls --json")
@command.command("ls")
@cluster_options
@click.pass_obj
def ls(invocation: Invocation, /) -> int:
    """List the links of all gateways. Exit status 9 when one is cut, or a node did not answer."""
    with connected(invocation) as client:
        replies, silent = request_each_member(client, "fdn.federation.ls")
    for line in silent:
        note(f"not asked: {line}")
    rows = [{"node": name, **row} for name, links in replies for row in links]
    rows.sort(key=lambda row: (row["link"], row["node"]))
    invocation.emit(rows, *_COLUMNS)
    return ExitCode.DEGRADED if silent or any(row["state"] == "cut" for row in rows) else ExitCode.OK


@examples(
    "fdn federation link west 10.2.0.1:7400 10.2.0.2:7400 --export 'billing.>'",
    "fdn federation link west 10.2.0.1:7400 --events 'orders.>' --key-file keys/east.key --node gate1",
)
@command.command("link")
@cluster_options
@_node_option
@click.argument("name")
@click.argument("gateways", metavar="[HOST:PORT]...", nargs=-1)
@click.option("--cluster", metavar="NAME", help="The remote cluster's own name (default: NAME).")
@click.option("--export", "exports", metavar="PATTERN", multiple=True, help="Services to export.")
@click.option("--import", "imports", metavar="PATTERN", multiple=True, help="Remote services to import (default: all).")
@click.option("--events", metavar="PATTERN", multiple=True, help="Subjects to forward to the remote cluster.")
@click.option("--key-file", metavar="PATH", help="Path on the gateway of its key for the remote cluster.")
@click.option("--same-names", is_flag=True, help="Import services under their remote names instead of NAME.service.")
@click.option("--transit", is_flag=True, help="Let third clusters route through this link.")
@click.pass_obj
def link(
    invocation: Invocation,
    /,
    node: str | None,
    name: str,
    gateways: Sequence[str],
    **given: Any,
) -> None:
    """Link a gateway to a remote cluster under the local name NAME. HOST:PORT are the remote gateways.

    Create the link in both clusters. Without HOST:PORT, this gateway waits to be dialled.
    An existing link keeps each setting that the command does not state. To start afresh, unlink it first.
    """
    stated = {key: value for key, value in {"gateways": gateways, **given}.items() if value}
    with node_client(invocation, node) as client:
        is_new = not _rows_of(client, name)
        _set(invocation, client, name, {"gateways": (), "exports": (), **stated} if is_new else stated, is_new=is_new)


@examples("fdn federation export west 'billing.>' stock", "fdn federation export west")
@command.command("export")
@cluster_options
@_node_option
@click.argument("name")
@click.argument("patterns", metavar="[PATTERN]...", nargs=-1)
@click.pass_obj
def export(invocation: Invocation, /, node: str | None, name: str, patterns: Sequence[str]) -> None:
    """Replace the list of services exported to cluster NAME. Omit PATTERN to export none."""
    _change(invocation, node, name, {"exports": patterns})


@examples("fdn federation import west 'billing.>'", "fdn federation import west '>'")
@command.command("import")
@cluster_options
@_node_option
@click.argument("name")
@click.argument("patterns", metavar="[PATTERN]...", nargs=-1)
@click.pass_obj
def import_(invocation: Invocation, /, node: str | None, name: str, patterns: Sequence[str]) -> None:
    """Replace the list of services imported from cluster NAME. Use their remote names."""
    _change(invocation, node, name, {"imports": patterns})


@examples("fdn federation unlink west", "fdn federation unlink west --node gate1")
@command.command("unlink")
@cluster_options
@_node_option
@click.argument("name")
@click.pass_obj
def unlink(invocation: Invocation, /, node: str | None, name: str) -> None:
    """End a gateway's link to the cluster NAME."""
    with node_client(invocation, node) as client:
        send_request(client, "fdn.federation.unlink", name)
        invocation.emit({"node": client.node["name"], "link": name, "state": "ended"})


def _change(invocation: Invocation, node: str | None, name: str, changes: Mapping[str, Any]) -> None:
    """Change some settings of an existing link, and print its state."""
    with node_client(invocation, node) as client:
        _set(invocation, client, name, changes, is_new=False)


def _set(invocation: Invocation, client: Any, name: str, settings: Mapping[str, Any], *, is_new: bool) -> None:
    send_request(client, "fdn.federation.set", {"name": name, "new": is_new, **settings})
    invocation.emit([{"node": client.node["name"], **row} for row in _rows_of(client, name)], *_COLUMNS)


def _rows_of(client: Any, name: str) -> list[dict[str, Any]]:
    return [row for row in send_request(client, "fdn.federation.ls") if row["link"] == name]
