"""`fdn partition`: show and recover the partitions that store tasks and actors."""

from typing import Final

import click

from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import Column, note
from fdn.services.partitions.requests import ListPartitions, RecoverPartitions

__all__ = ("command",)

_COLUMNS: Final = (
    Column("number"),
    Column("leader"),
    Column("holders"),
    Column("storage"),
    Column("epoch", wide=True),
    Column("behind", wide=True),
    Column("problem", show=lambda text: text or "-"),
)


@examples("fdn partition ls")
@click.group("partition")
def command() -> None:
    """Show and recover the partitions that store tasks and actors."""


@examples("fdn partition ls", "fdn partition ls --json")
@command.command("ls")
@output_options
@target_options
@click.pass_obj
def ls(invocation: Invocation, /) -> None:
    """List the partitions, with their leaders and copies."""
    with connected(invocation) as client:
        rows = send_request(client, ListPartitions())
    invocation.emit(rows, *_COLUMNS)
    if not rows and not invocation.is_json:
        note("there are no partitions yet; the first task or actor creates them")


@examples("fdn partition recover", "fdn partition recover --empty --yes")
@command.command("recover")
@output_options
@target_options
@click.option("--empty", is_flag=True, help="Replace each partition that has no running copy with an empty one.")
@click.option("--yes", "-y", "--force", "-f", is_flag=True, help="Do not ask for confirmation.")
@click.pass_obj
def recover(invocation: Invocation, /, empty: bool, yes: bool) -> None:
    """Continue after the permanent loss of most copies.

    A partition with a majority of its copies stays unchanged. Start all surviving nodes first.
    """
    with connected(invocation) as client:
        confirm("Give up the changes to tasks and actors that only the unavailable copies hold?", yes)
        invocation.emit(send_request(client, RecoverPartitions(empty)), *_COLUMNS)
