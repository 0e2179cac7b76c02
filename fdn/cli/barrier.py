"""`fdn barrier`: scripts on several machines wait for each other."""

import click

from fdn.cli.claim_commands import add_ls, claim_options
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options

__all__ = ("command",)


@examples("fdn barrier wait deployed -n 3", "fdn barrier ls")
@click.group("barrier")
def command() -> None:
    """Synchronise scripts on several machines with a barrier."""


@examples("fdn barrier wait deployed -n 3", "fdn barrier wait deployed -n 3 --party $(hostname) --wait 10m")
@command.command("wait")
@cluster_options
@claim_options
@click.option("-n", "--parties", type=int, required=True, help="Number of participants; all must pass the same number.")
@click.option("--party", default="", help="Participant name. Each name counts once, even after a crash.")
@click.argument("name")
@click.pass_obj
def wait_(invocation: Invocation, /, name: str, parties: int, party: str, ttl: float, wait: float) -> None:
    """Block until all participants have reached barrier NAME, then print the number of the round."""
    with connected(invocation, reconnect=True) as client:
        token = client.barrier(name, parties, party=party, ttl=ttl).wait(timeout=wait)
    invocation.emit({"name": name, "meeting": token})


add_ls(command, "barrier", "deployed", "List the participants that wait at barriers or are inside.")
