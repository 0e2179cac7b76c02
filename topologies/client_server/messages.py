"""The messages between clients and servers of the client-server overlay.

Messages are MessagePack arrays that begin with their tag, and travel inside `switching.messages.LayerEnvelope`. Fields
are only ever appended, with defaults. The field `place` is an attachment id, which the client chooses for each
attachment to a server. It keeps a late message about an earlier attachment from affecting the current one.
"""

from collections.abc import Mapping
from typing import Final

from fdn.topologies.overlay import OverlayMessage

__all__ = ("Attach", "AttachRefused", "Attached", "Detach", "Detached", "Message", "is_valid_endpoints")

_ENDPOINTS_MAX: Final = 16
_ENDPOINT_CHARS_MAX: Final = 2048


class Attach(OverlayMessage, frozen=True, tag="Attach"):
    """A client's request to attach. The client repeats it to renew its attachment."""

    place: int
    endpoints: Mapping[str, str]  # of the sender, channel name to endpoint


class Attached(OverlayMessage, frozen=True, tag="Attached"):
    """A server's reply that admits the client, or renews its attachment."""

    place: int


class AttachRefused(OverlayMessage, frozen=True, tag="Refused"):
    """The reply of a node that is full, or is not a server."""

    place: int


class Detach(OverlayMessage, frozen=True, tag="Detach"):
    """A client's last message to a server that it leaves."""

    place: int


class Detached(OverlayMessage, frozen=True, tag="Detached"):
    """Notifies a client that it is detached: all its messages have arrived, or the server has dropped it."""

    place: int


Message = Attach | Attached | AttachRefused | Detach | Detached


def is_valid_endpoints(endpoints: Mapping[str, str]) -> bool:
    """Return whether the endpoints in an `Attach` are within the size limits."""
    chars = sum(len(channel) + len(endpoint) for channel, endpoint in endpoints.items())
    return len(endpoints) <= _ENDPOINTS_MAX and chars <= _ENDPOINT_CHARS_MAX
