"""The messages between clients and servers of the client-server overlay.

Messages are MessagePack arrays that begin with their name, and travel inside `switching.messages.Said`. Fields are only
ever appended, with defaults. A `place` is a number that the client chose for one stay at one server: what is said of an
earlier stay means nothing to the present.
"""

from collections.abc import Mapping
from typing import Final

from fdn.topologies.overlay import OverlayMessage

__all__ = ("Attach", "Attached", "Detach", "Detached", "Message", "Refused", "is_sane")

_ENDPOINTS_MAX: Final = 16
_ENDPOINT_CHARS_MAX: Final = 2048


class Attach(OverlayMessage, frozen=True):
    """A client's request to attach. The client repeats it to renew its place."""

    place: int
    endpoints: Mapping[str, str]  # of the sender, channel name to endpoint


class Attached(OverlayMessage, frozen=True):
    """You are in."""

    place: int


class Refused(OverlayMessage, frozen=True):
    """The answer of a node that is full, or is no server."""

    place: int


class Detach(OverlayMessage, frozen=True):
    """A client's last message to a server that it leaves."""

    place: int


class Detached(OverlayMessage, frozen=True):
    """Tells a client that it is detached: all its messages have arrived, or the server has dropped it."""

    place: int


Message = Attach | Attached | Refused | Detach | Detached


def is_sane(endpoints: Mapping[str, str]) -> bool:
    """Return whether a client's description of itself is valid."""
    chars = sum(len(channel) + len(endpoint) for channel, endpoint in endpoints.items())
    return len(endpoints) <= _ENDPOINTS_MAX and chars <= _ENDPOINT_CHARS_MAX
