"""`fdn semaphore`: limit how many commands run at a time in the whole cluster."""

import click

from fdn.cli.claim_commands import add_ls, request_wait_queue, run_held, run_subcommand
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options

__all__ = ("command",)


@examples("fdn semaphore run downloads -n 3 -- ./fetch.sh", "fdn semaphore ls", "fdn semaphore resize downloads 5")
@click.group("semaphore")
def command() -> None:
    """Limit concurrent commands with a distributed semaphore."""


@examples("fdn semaphore run downloads -n 3 -- ./fetch.sh")
@run_subcommand(command)
@click.option(
    "-n", "--permits", type=int, required=True, help="Total number of permits; all users must pass the same number."
)
@click.option("--take", type=int, default=1, show_default=True, help="Number of permits that the command needs.")
def run(
    invocation: Invocation,
    /,
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait: float,
    permits: int,
    take: int,
) -> int:
    """Run COMMAND while this machine holds a permit of semaphore NAME; see `fdn lock run`."""
    return run_held(invocation, "semaphore", name, command, ttl=ttl, wait=wait, size=permits, permits=take)


add_ls(command, "semaphore", "downloads", "List the holders and waiters of semaphores, with durations.")


@examples("fdn semaphore resize downloads 5", "fdn semaphore resize downloads 0   # use the size that callers pass")
@command.command("resize")
@cluster_options
@click.argument("name")
@click.argument("permits", type=int)
@click.pass_obj
def resize(invocation: Invocation, /, name: str, permits: int) -> None:
    """Set the number of permits of semaphore NAME. Current holders keep their permits."""
    with connected(invocation) as client:
        size = request_wait_queue(client, "resize", name=name, size=permits)
    invocation.emit({"name": name, "permits": size})
