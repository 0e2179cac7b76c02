"""The node's side of the notes."""

import dataclasses
from pathlib import Path
from typing import Any

from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.parts.part import Part
from fdn.services.notes.requests import ListNotes, SetNote
from fdn.transports.offload import offload

__all__ = ("NotesPart", "NotesStats")


@dataclasses.dataclass(frozen=True)
class NotesStats:
    """The notes of one node."""

    writes: int


class NotesPart(Part):
    """Gossips this node's note, and saves it when the node drains."""

    _text, _writes, _unsaved = "", 0, 0

    @responds_to(SetNote)
    async def _set(self, request: SetNote) -> None:
        self.publish_record(request.text.encode())
        self._text, self._writes, self._unsaved = request.text, self._writes + 1, 1

    @responds_to(ListNotes)
    async def _list(self, request: ListNotes) -> dict[str, str]:
        view = self.kernel.view()
        notes = {view.members[node].name: note.decode(errors="replace") for node, note in self.records(view).items()}
        return notes | {self.kernel.identity.name: self._text} if self._writes else notes

    async def handle_http(self, route: str, request: Any) -> dict[str, str]:
        return await self._list(ListNotes())

    def stats(self) -> NotesStats:
        return NotesStats(self._writes)

    def unfinished(self) -> int:
        return self._unsaved

    async def drain(self) -> None:
        path = Path(self.kernel.settings.section("notes").folder, self.kernel.identity.name)
        if self._unsaved:
            await offload(path.write_text, self._text)
        self._unsaved = 0
