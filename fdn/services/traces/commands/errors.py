"""`fdn errors`: the cluster's errors, grouped by exception type and place."""

from typing import Final

import click

from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.gathered import ask_members, clock, note_missing
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import Column, note
from fdn.services.traces.requests import ListErrors

__all__ = ("command",)

_COLUMNS: Final = (
    Column("count"),
    Column("type", "ERROR"),
    Column("place"),
    Column("target"),
    Column("nodes"),
    Column("first_at", "FIRST", show=clock),
    Column("last_at", "LAST", show=clock),
    Column("trace_id", "TRACE"),
    Column("message", "LAST MESSAGE"),
    Column("code", wide=True),
)


@examples("fdn errors", "fdn errors orders --json")
@click.command("errors")
@output_options
@target_options
@click.option("-n", "--limit", type=click.IntRange(1, 1000), default=100, help="Groups to list (default 100).")
@click.argument("target", default="")
@click.pass_obj
def command(invocation: Invocation, /, target: str, limit: int) -> None:
    """List the cluster's errors, grouped by exception and place.

    The most recent group comes first. TARGET selects a service or method. `fdn trace show` opens a group's trace.
    """
    with connected(invocation) as client:
        answer = ask_members(client, ListErrors(target=target, limit=limit))
    note_missing(answer)
    if len(answer["groups"]) == limit:
        note(f"note: the first {limit} groups are shown; --limit shows more")
    for group in answer["groups"]:
        group["place"] = f"{group['file'].rpartition('/')[2]}:{group['line']}" if group["file"] else None
    invocation.emit(answer["groups"], *_COLUMNS)
