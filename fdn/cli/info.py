"""`fdn info`: prints a node's description of itself."""

import click

from fdn.cli.completers import complete_members
from fdn.cli.connection import node_client, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column

__all__ = ("command",)

_SHOWN = ("name", "node", "cluster", "version", "python", "pid", "preset", "members", "reachable", "endpoints")


@examples("fdn info", "fdn info n2 --json")
@click.command("info")
@cluster_options
@click.argument("node", required=False, shell_complete=complete_members)
@click.pass_obj
def command(invocation: Invocation, /, node: str | None) -> None:
    """Describe the node that answers, or the member named NODE.

    With --json, `stats` holds the counters of the node's control plane.
    """
    with node_client(invocation, node) as client:
        info, stats = send_request(client, "fdn.node.info"), send_request(client, "fdn.node.stats")
    invocation.emit({**info, "stats": stats}, *(Column(key, key) for key in _SHOWN))
