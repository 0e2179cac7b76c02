"""`fdn note`."""

import click

from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, target_options
from fdn.services.notes.requests import SetNote

__all__ = ("command",)


@examples("fdn note 'back at noon'")
@click.command("note")
@target_options
@click.argument("text")
@click.pass_obj
def command(invocation: Invocation, /, text: str) -> None:
    """Set the note of a node."""
    with connected(invocation) as client:
        send_request(client, SetNote(text))
