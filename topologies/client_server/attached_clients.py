"""The clients attached to one server. Their number is limited, and a client that stays silent is dropped."""

import math
from collections.abc import Iterator

import msgspec

from fdn.topologies.client_server.settings import ClientServerSettings
from fdn.topologies.identity import NodeId

__all__ = ("AttachedClients",)

_MISSED_REFRESHES_MAX = 3  # refresh intervals without a renewal, after which a client is dropped


class _Attachment(msgspec.Struct):
    """One client's attachment: its id (`place`), and when it expires."""

    place: int
    until: float


class AttachedClients:
    """The clients of one server."""

    def __init__(self, settings: ClientServerSettings) -> None:
        self._settings = settings
        self._attached: dict[NodeId, _Attachment] = {}

    def __len__(self) -> int:
        return len(self._attached)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._attached)

    def __contains__(self, client: NodeId) -> bool:
        return client in self._attached

    def admit(self, client: NodeId, attachment_id: int, now: float) -> bool:
        """Admit a client, or renew its attachment. Return False if the server is full."""
        if client not in self._attached and len(self._attached) >= self._settings.clients_max:
            return False
        self._attached[client] = _Attachment(attachment_id, now + _MISSED_REFRESHES_MAX * self._settings.refresh_s)
        return True

    def detach(self, client: NodeId, attachment_id: int) -> bool:
        """Remove a client that detaches. Return False if `attachment_id` is not the id of its current attachment."""
        attachment = self._attached.get(client)
        if attachment is None or attachment.place != attachment_id:
            return False
        del self._attached[client]
        return True

    def remove(self, client: NodeId) -> int | None:
        """Remove a client, and return its attachment id; None if it was not attached."""
        attachment = self._attached.pop(client, None)
        return None if attachment is None else attachment.place

    def expired(self, now: float) -> list[NodeId]:
        """Return the clients that have been silent for too long."""
        return [client for client, attachment in self._attached.items() if attachment.until <= now]

    def next_deadline(self) -> float:
        return min((attachment.until for attachment in self._attached.values()), default=math.inf)
