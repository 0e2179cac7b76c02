"""`fdn lock`: run a command on one machine at a time, and list the holders of locks."""

import click

from fdn.cli.claim_commands import add_ls, revoke_holders, run_held, run_subcommand
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options

__all__ = ("command",)


@examples("fdn lock run nightly -- ./report.sh", "fdn lock ls", "fdn lock break nightly")
@click.group("lock")
def command() -> None:
    """Run commands under a distributed lock."""


@examples(
    "fdn lock run nightly -- ./report.sh",
    "fdn lock run nightly --wait 0 --ttl 1m -- ./report.sh",
    "fdn lock run catalogue --shared -- ./read.sh",
)
@run_subcommand(command)
@click.option("--shared", is_flag=True, help="Take a shared (read) lock.")
def run(invocation: Invocation, /, name: str, command: tuple[str, ...], ttl: float, wait: float, shared: bool) -> int:
    """Run COMMAND while this machine holds lock NAME; its exit status becomes that of fdn.

    FDN_LOCK_TOKEN holds the fencing token. Pass it to the protected resource, and make the resource reject smaller
    tokens. If the cluster becomes unreachable, the command and its descendants get SIGTERM, then SIGKILL before
    another holder gets the lock.
    """
    return run_held(invocation, "lock", name, command, ttl=ttl, wait=wait, shared=shared)


add_ls(command, "lock", "nightly", "List the holders and waiters of locks, with durations.")


@examples("fdn lock break nightly", "fdn lock break nightly --yes")
@command.command("break")
@cluster_options
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.argument("name")
@click.pass_obj
def break_(invocation: Invocation, /, name: str, yes: bool) -> None:
    """Revoke lock NAME from its holder; the next waiter gets it immediately."""
    revoke_holders(invocation, "lock", name, yes)
