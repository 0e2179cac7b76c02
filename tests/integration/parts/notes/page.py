"""The dashboard's feed of notes. `static/notes.js` draws it."""

from typing import Any, Final

from fdn.services.dashboard.details.queries import Parameters, SystemRequester, request_typed
from fdn.services.notes.requests import ListNotes

__all__ = ("ACTIONS", "FEEDS")


async def notes(ask: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The note of each member."""
    return {"notes": {name: {"text": text} for name, text in (await request_typed(ask, ListNotes())).items()}}


FEEDS: Final = {"notes": notes}
ACTIONS: Final[dict[str, Any]] = {}
