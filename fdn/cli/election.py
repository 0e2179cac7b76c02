"""`fdn election`: runs a command on the machine that wins a leader election."""

import click

from fdn.cli.claim_commands import add_ls, revoke_holders, run_held, run_subcommand
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options

__all__ = ("command",)


@examples("fdn election run scheduler --wait 7d -- ./scheduler", "fdn election ls scheduler")
@click.group("election")
def command() -> None:
    """Run a command under leader election, and show the leader."""


@examples("fdn election run scheduler --wait 7d --value 10.0.0.7:8000 -- ./scheduler")
@run_subcommand(command)
@click.option("--value", default="", help="The value that observers see while this machine leads.")
def run(invocation: Invocation, /, name: str, command: tuple[str, ...], ttl: float, wait: float, value: str) -> int:
    """Wait to be elected, and run COMMAND while this machine leads; see `fdn lock run`."""
    return run_held(invocation, "election", name, command, ttl=ttl, wait=wait, value=value)


add_ls(command, "election", "scheduler", "List leaders and candidates.")


@examples("fdn election depose scheduler")
@command.command("depose")
@cluster_options
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.argument("name")
@click.pass_obj
def depose(invocation: Invocation, /, name: str, yes: bool) -> None:
    """Depose the leader of election NAME; the next candidate leads immediately."""
    revoke_holders(invocation, "election", name, yes)
