"""`fdn join`: makes a running node join the cluster of the given seed nodes."""

import click

from fdn.cli.connection import connected, members_of, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import note
from fdn.values.addresses import parse_join

__all__ = ("command",)


@examples("fdn join 10.0.0.1:7400", "fdn join 10.0.0.1:7400 10.0.0.2:7400 --dry-run")
@click.command("join")
@cluster_options
@click.option("--dry-run", is_flag=True, help="Only say which node would join.")
@click.argument("seeds", nargs=-1, required=True, metavar="HOST:PORT...")
@click.pass_obj
def command(invocation: Invocation, /, seeds: tuple[str, ...], dry_run: bool) -> None:
    """Make the node that answers join the cluster of other nodes.

    One reachable address is enough. Select the joining node with --join or --context.
    """
    try:
        endpoints = [parse_join(seed) for seed in seeds]
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="HOST:PORT") from None
    with connected(invocation) as client:
        if dry_run:
            note(f"node {client.node['name']} would join")
        else:
            send_request(client, "fdn.node.join", endpoints)
        living = [member["name"] for member in members_of(client) if member["status"] == "alive"]
        invocation.emit(
            {
                "node": client.node["node"],
                "name": client.node["name"],
                "joined": [] if dry_run else endpoints,
                "alive": living,
            }
        )
