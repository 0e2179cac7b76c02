"""`fdn queue`: jobs that are not lost, from a shell."""

import click

from fdn.cli.arguments import value_bytes
from fdn.cli.claim_commands import run_held, runs, time_limit
from fdn.cli.connection import ask, connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import Column

__all__ = ("command",)


@examples("fdn queue put invoices 4711", "fdn queue run invoices -- ./send.sh", "fdn queue ls")
@click.group("queue")
def command() -> None:
    """Put jobs into queues, and run a command for each."""


@examples("fdn queue put invoices 4711", "fdn queue put invoices - < invoice.json")
@command.command("put")
@output_options
@target_options
@click.argument("name")
@click.argument("value")
@click.pass_obj
def put(invocation: Invocation, /, name: str, value: str) -> None:
    """Put VALUE at the end of queue NAME; - reads it from standard input."""
    content = value_bytes(value)
    with connected(invocation) as client:
        number = ask(
            client, "fdn.line.push", {"kind": "queue", "name": name, "value": content} | time_limit(invocation)
        )
    invocation.emit({"name": name, "item": number})


@examples("fdn queue run invoices -- ./send.sh")
@runs(command)
def run(invocation: Invocation, /, name: str, command: tuple[str, ...], ttl: float, wait: float) -> int:
    """Take the next item of queue NAME, and run COMMAND for it, with the item in FDN_ITEM.

    If the command ends with 0 the item is done with. Else, or if this machine dies, it is handed out again.
    """
    return run_held(invocation, "queue", name, command, ttl=ttl, wait=wait)


@examples("fdn queue ls", "fdn queue ls invoices --json")
@command.command("ls")
@output_options
@target_options
@click.argument("name", required=False)
@click.pass_obj
def ls(invocation: Invocation, /, name: str | None) -> None:
    """List queues: how many items wait, are being worked on, and how many takers wait for one."""
    with connected(invocation) as client:
        lines = ask(client, "fdn.line.look", {"kind": "queue", "name": name or ""} | time_limit(invocation))
    columns = (Column("name"), Column("items"), Column("held", "UNDER WAY"), Column("waits", "TAKERS WAITING"))
    invocation.emit([{key: line[key] for key in ("name", "items", "held", "waits")} for line in lines], *columns)
