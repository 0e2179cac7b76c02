"""The `fdn.notes.*` requests."""

from typing import Annotated

import msgspec

from fdn.parts import Permission
from fdn.system_requests.typed import Request, request

__all__ = ("ListNotes", "SetNote")


@request("fdn.notes.set", Permission("write", "notes"), "never", audited=True)
class SetNote(Request[None]):
    """Replaces the note of the answering node."""

    text: Annotated[str, msgspec.Meta(max_length=64)]


@request("fdn.notes.ls", Permission("read", "notes"), "read")
class ListNotes(Request[dict[str, str]]):
    """Asks for the note of each member, by name."""
