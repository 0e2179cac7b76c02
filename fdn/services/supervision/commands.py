"""`fdn actor tree`: the supervision trees."""

from typing import Final

import click

from fdn.cli.connection import ask, connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import Column
from fdn.port import plain
from fdn.services.supervision.requests import ListChildren

__all__ = ("tree",)

_COLUMNS: Final = (
    Column("path"),
    Column("runs"),
    Column("state"),
    Column("node", show=lambda text: text or "-"),
    Column("restarts"),
    Column("reason", "LAST DEATH", show=lambda text: text or "-"),
)


@examples("fdn actor tree", "fdn actor tree pipeline --json", "fdn actor tree pipeline --stop")
@click.command("tree")
@output_options
@target_options
@click.argument("name", default="")
@click.option("--stop", is_flag=True, help="Stop the tree's children first, the last one first.")
@click.pass_obj
def tree(invocation: Invocation, /, name: str, stop: bool) -> None:
    """List the supervision trees: each child's node, restarts and last death."""
    if stop and not name.strip():
        raise click.UsageError("--stop needs the NAME of a tree")
    with connected(invocation) as client:
        if stop:
            client.children.tree(name.strip()).stop()
        listed = ask(client, ListChildren(name.strip()))
    invocation.emit(plain(listed.children), *_COLUMNS)
    if listed.omitted:
        click.echo(f"{listed.omitted} further children are not listed; name one tree", err=True)
