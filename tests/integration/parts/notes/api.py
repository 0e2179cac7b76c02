"""`node.notes` and `client.notes`."""

from fdn.services.notes.requests import ListNotes, SetNote
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import Port

__all__ = ("Notes",)


class Notes(Handle):
    """The notes of the cluster's members."""

    def __init__(self, port: Port) -> None:
        self._port = port

    async def set(self, text: str) -> None:
        """Replace the note of this node, or of a client's connected node."""
        await self._port.send_request(SetNote(text))

    async def all(self) -> dict[str, str]:
        """Return the note of each member, by name."""
        return await self._port.send_request(ListNotes())
