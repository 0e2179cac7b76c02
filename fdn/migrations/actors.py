"""The rows of actors that earlier releases have stored. Pure.

Neither kind can be converted: a checksum needs the live call, and the state of outdated notes is gone.
"""

import zlib
from collections.abc import Iterable

from fdn.services.actors.messages import KeptReply

__all__ = ("are_notes_outdated", "has_digest_with_marks")


def are_notes_outdated(checksum: int, state: bytes) -> bool:
    """Return whether a node of 0.2.0 has changed a state, and has left the notes with this checksum beside it."""
    return checksum != zlib.crc32(state)


def has_digest_with_marks(replies: Iterable[KeptReply | None], digest: int) -> bool:
    """Return whether a kept reply has a call's checksum with the marks of unset fields, as 0.3.0 has computed it."""
    return any(it is not None and it.digest in (digest, ~digest) for it in replies)
