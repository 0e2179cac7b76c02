"""A complete part in one file: each node holds one note, and gossips it."""

import dataclasses
from pathlib import Path

import click

from fdn.errors import BadRequest
from fdn.runtime.part import Part
from fdn.transports.offload import offload


@dataclasses.dataclass(frozen=True)
class NotesSettings:
    """`notes`: one note for each node."""

    KEY = "notes"

    # The folder to which a node saves its note when it drains.
    folder: str = "."


@dataclasses.dataclass(frozen=True)
class NotesStats:
    writes: int


class Notes(Part):
    text, writes, unsaved = "", 0, 0

    async def answer(self, name, payload):
        if not isinstance(payload, str):
            raise BadRequest(f"{name} takes a string")
        self.publish_record(payload.encode())
        self.text, self.writes, self.unsaved = payload, self.writes + 1, 1

    async def answer_http(self, route, request):
        view = self.kernel.view()
        return {view.members[node].name: note.decode() for node, note in self.records(view).items()}

    def stats(self):
        return NotesStats(self.writes)

    def unfinished(self):
        return self.unsaved

    async def drain(self):
        path = Path(self.kernel.settings.section("notes").folder, self.kernel.identity.name)
        await offload(path.write_text, self.text)
        self.unsaved = 0


@click.command("note")
@click.argument("text")
@click.pass_obj
def command(invocation, text):
    """Set the note of a node."""
    from fdn.cli.connection import ask, connected  # here, because the command line imports this file's settings

    with connected(invocation) as client:
        ask(client, "fdn.notes.set", text)
