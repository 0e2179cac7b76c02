"""Server selection in the client-server overlay: which servers a client is attached to, and which it tries next.

Every client ranks the servers by a hash of both node ids (rendezvous hashing; Thaler and Ravishankar, 1998). Clients
are thus spread evenly without coordination, and each knows its fallback server in advance. A new server takes an equal
share of clients from every other server, and no other client moves.

An attachment is *requested* by `to_attach`, and *confirmed* by `on_attached`. `failed` ends it in either state, and the
server is then skipped for a backoff. A missing home is requested at once, from the best remaining server.

A client with all its homes moves only in a *rebalancing*, which follows a server's arrival or the end of a backoff
after a random delay. It requests the best servers in addition to its homes. When one confirms, `on_attached` returns
the worst home to leave.
"""

import math
import random

import msgspec

from fdn.topologies.client_server.settings import ClientServerSettings
from fdn.topologies.identity import NodeId

try:
    from _blake2 import blake2b  # what `hashlib` exports, without initialising OpenSSL: 0.6 MB
except ImportError:
    from hashlib import blake2b

__all__ = ("HomeServers", "rendezvous_score")


def rendezvous_score(client: NodeId, server: NodeId) -> int:
    """Return the rendezvous score of this server for this client. Every node computes the same score."""
    return int.from_bytes(blake2b(f"{client}\0{server}".encode(), digest_size=8).digest(), "big")


class _HomeAttachment(msgspec.Struct):
    """A client's attachment to one server: requested, or confirmed if `is_in`. `place` is the attachment id."""

    place: int
    due: float  # timeout of the request, or time of the next renewal
    is_in: bool = False


class _ServerBackoff(msgspec.Struct):
    """The backoff from a failed server: when it ends, and its length before jitter."""

    until: float
    pause_s: float


class HomeServers:
    """One client's attachments to its servers (its *homes*).

    The methods return the servers to attach to, renew at or leave. The caller sends the messages.

    Args:
        rng: For jitter and the first attachment id.
    """

    def __init__(self, me: NodeId, settings: ClientServerSettings, rng: random.Random) -> None:
        self._me = me
        self._settings = settings
        self._rng = rng
        self._servers: dict[NodeId, int] = {}  # rendezvous score of each live server
        self._attachments: dict[NodeId, _HomeAttachment] = {}
        self._backoffs: dict[NodeId, _ServerBackoff] = {}  # live servers only
        self._rebalance_at = math.inf  # when to rebalance to servers with higher scores
        # a random start, so that the ids differ from those before a restart
        self._last_attachment_id = rng.getrandbits(52)

    @property
    def current(self) -> list[NodeId]:
        """The servers that have admitted this client."""
        return [server for server, attachment in self._attachments.items() if attachment.is_in]

    def attachment_id(self, server: NodeId) -> int | None:
        """Return the id of the requested or confirmed attachment to a server; None if there is none."""
        attachment = self._attachments.get(server)
        return None if attachment is None else attachment.place

    def add(self, server: NodeId, now: float) -> None:
        """Add a server that has joined or come back, and schedule a rebalancing."""
        self._backoffs.pop(server, None)
        self._servers[server] = rendezvous_score(self._me, server)
        if self._rebalance_at == math.inf:
            self._rebalance_at = now + self._rng.uniform(0.0, self._settings.rebalance_s)

    def remove(self, server: NodeId) -> None:
        """Forget a departed server, and the attachment to it."""
        self._servers.pop(server, None)
        self._backoffs.pop(server, None)
        self._attachments.pop(server, None)

    def failed(self, server: NodeId, now: float) -> bool:
        """Back off from a failed server.

        Return False if this client had no attachment there, and had requested none.
        """
        if self._attachments.pop(server, None) is None:
            return False
        if server not in self._servers:
            return True
        backoff = self._backoffs.get(server)
        backoff_s = self._settings.retry_min_s
        if backoff is not None:
            backoff_s = min(2 * backoff.pause_s, self._settings.retry_max_s)
        backoff = self._backoffs[server] = _ServerBackoff(now + backoff_s * self._rng.uniform(0.5, 1.0), backoff_s)
        if self._rebalance_at == math.inf:
            self._rebalance_at = backoff.until + self._rng.uniform(0.0, self._settings.rebalance_s)
        return True

    def on_attached(self, server: NodeId, attachment_id: int, now: float) -> list[NodeId] | None:
        """Record that a server admitted this client, and return the surplus homes to leave.

        Return None if the reply is for an unknown attachment.
        """
        attachment = self._attachments.get(server)
        if attachment is None or attachment.place != attachment_id:
            return None
        attachment.is_in = True
        attachment.due = now + self._settings.refresh_s * self._rng.uniform(0.75, 1.0)
        self._backoffs.pop(server, None)
        held = sorted(self.current, key=self._servers.__getitem__, reverse=True)
        # all but the `homes` servers with the highest scores
        return held[self._settings.homes :]

    def leave(self, server: NodeId) -> int:
        """End the attachment to a server, and return its id."""
        return self._attachments.pop(server).place

    def timed_out(self, now: float) -> list[NodeId]:
        """Return the servers that did not reply to `Attach` in time."""
        return [
            server for server, attachment in self._attachments.items() if not attachment.is_in and attachment.due <= now
        ]

    def to_renew(self, now: float) -> list[NodeId]:
        """Return the homes whose attachment is due for renewal, and schedule their next renewal."""
        due = [server for server, attachment in self._attachments.items() if attachment.is_in and attachment.due <= now]
        for server in due:
            self._attachments[server].due = now + self._settings.refresh_s * self._rng.uniform(0.75, 1.0)
        return due

    def to_attach(self, now: float) -> list[NodeId]:
        """Return the servers to send `Attach` to, and record each request as pending."""
        if len(self._attachments) >= self._settings.homes and self._rebalance_at > now:
            return []
        ranked = sorted(self._servers, key=self._servers.__getitem__, reverse=True)
        eligible = [server for server in ranked if self._is_eligible(server, now)]
        wanted = eligible[: self._settings.homes]
        missing = self._settings.homes - len(self._attachments)
        # a rebalancing requests the best servers even if all homes are taken; otherwise only missing homes are
        # requested
        if self._rebalance_at <= now:
            backoff_ends_at = min((it.until for it in self._backoffs.values() if it.until > now), default=math.inf)
            # rebalance again when the next backoff ends; infinite if there is none
            self._rebalance_at = backoff_ends_at + self._rng.uniform(0.0, self._settings.rebalance_s)
            chosen = [server for server in wanted if server not in self._attachments]
        else:
            chosen = [server for server in eligible if server not in self._attachments][: max(0, missing)]
        for server in chosen:
            self._last_attachment_id += 1
            self._attachments[server] = _HomeAttachment(self._last_attachment_id, now + self._settings.attach_timeout_s)
        return chosen

    def next_deadline(self, now: float) -> float:
        """Return the time of the next timeout, renewal, retry or rebalancing; infinity if there is none."""
        due = min((attachment.due for attachment in self._attachments.values()), default=math.inf)
        if len(self._attachments) < self._settings.homes:
            due = min([due, *(backoff.until for backoff in self._backoffs.values() if backoff.until > now)])
        return min(due, self._rebalance_at)

    def _is_eligible(self, server: NodeId, now: float) -> bool:
        backoff = self._backoffs.get(server)
        return backoff is None or backoff.until <= now
