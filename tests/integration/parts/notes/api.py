"""`node.notes` and `client.notes`."""

from fdn.handle import Handle
from fdn.port import Port
from fdn.services.notes.requests import ListNotes, SetNote

__all__ = ("Notes",)


class Notes(Handle):
    """The notes of the cluster's members."""

    def __init__(self, port: Port) -> None:
        self._port = port

    async def set(self, text: str) -> None:
        """Replace the note of this node, or of a client's connected node."""
        await self._port.ask(SetNote(text))

    async def all(self) -> dict[str, str]:
        """Return the note of each member, by name."""
        return await self._port.ask(ListNotes())
