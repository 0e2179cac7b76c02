"""The client-server overlay: servers link to one another, and every client links to one or two servers.

It suits clusters in which a few members should carry the traffic for many: n clients cost n links, and a client needs
to reach only two machines. Members with the server tag are servers, and may join and leave. All other members are
*clients* here, which is unrelated to `fdn.Client`. The servers that a client is attached to are its *homes*. Rendezvous
hashing spreads the clients over the servers. A client fails over to the next server when its home is lost, refuses it
or does not reply.

Invariants: the servers form a full mesh. A server has at most `clients_max` clients. In a steady state, a client has at
most `homes` neighbours, all of them servers, and the neighbour relation is symmetric.

A client moves make-before-break. First the new server admits it. Then it sends `Detach` to the old server, as its last
message there. It closes the link when `Detached` confirms that all earlier messages have arrived. A server may also
drop an attachment by itself, for example when it believes the client dead. The client's next renewal repairs that.

The driver's duties are those of every overlay (`fdn.topologies.overlay`).
"""

import math
import random
from collections.abc import Mapping
from dataclasses import dataclass
from typing import assert_never

from fdn.topologies.client_server.attached_clients import AttachedClients
from fdn.topologies.client_server.messages import Attach, Attached, AttachRefused, Detach, Detached, is_valid_endpoints
from fdn.topologies.client_server.server_selection import HomeServers
from fdn.topologies.client_server.settings import ClientServerSettings
from fdn.topologies.held_links import HeldLinks
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    LinkDown,
    LinkUp,
    OverlayEffect,
    OverlayInput,
    OverlayMessage,
    OverlayReceived,
    OverlaySend,
    Pinned,
)
from fdn.topologies.swim.interface import MemberChanged, Tick
from fdn.topologies.swim.messages import MemberClaim, Status

__all__ = ("ClientServer", "ClientServerStats")

_LIVE = (Status.ALIVE, Status.SUSPECT)


@dataclass(frozen=True, slots=True)
class ClientServerStats:
    """Current sizes, and counters since the start."""

    servers: int  # live servers, excluding this node
    homes: int  # servers that this node is attached to
    clients: int  # clients attached to this node
    links: int
    moves: int  # moves to a better server
    failed: int  # servers that were lost, silent or full
    refused: int  # clients refused at the limit
    stale: int  # messages about an attachment that has ended
    ignored: int  # messages that were invalid or for another overlay


class ClientServer:
    """One node's core of the client-server overlay. It implements `Overlay`.

    Args:
        endpoints: This node's endpoints, by channel name.
        is_server: Whether this node carries the server tag.
        rng: Seeded by the driver; the only source of randomness.
    """

    def __init__(
        self,
        me: NodeId,
        endpoints: Mapping[str, str],
        is_server: bool,
        settings: ClientServerSettings,
        rng: random.Random,
    ) -> None:
        self._me = me
        self._endpoints = endpoints
        self._is_server = is_server
        self._settings = settings
        self._members: dict[NodeId, MemberClaim] = {}  # live members
        self._servers: dict[NodeId, None] = {}  # live members with the server tag
        # `_homes` holds a client's attachments to servers, and `_attached` a server's clients
        self._homes = HomeServers(me, settings, rng)
        self._attached = AttachedClients(settings)
        self._pinned: dict[NodeId, Mapping[str, str] | None] = {}  # endpoints; None while the peer is dead
        self._draining: dict[NodeId, tuple[int, float]] = {}  # id of the ended attachment, and when its link closes
        self._links = HeldLinks()
        self._now = -math.inf
        self._out: list[OverlayEffect | OverlaySend] = []
        self._move_count = self._failed_count = self._refused_count = self._stale_count = self._ignored_count = 0

    def handle(self, input: OverlayInput, now: float) -> list[OverlayEffect | OverlaySend]:
        """Process one input, and return the effects, which `fdn.topologies.overlay` describes."""
        self._now = now
        match input:
            case MemberChanged():
                self._on_member_changed(input)
            case LinkDown(peer, why):
                self._on_link_down(peer, why)
            case OverlayReceived(sender, message):
                self._on_message(sender, message)
            case Pinned(peers):
                self._on_pinned(peers)
            case Tick():
                self._on_tick()
            case LinkUp():
                pass  # the driver has queued this node's messages until the link opened
            case _:
                assert_never(input)
        if not self._is_server:
            # `to_attach` also records each request as pending
            for server in self._homes.to_attach(now):
                self._attach(server)
        out, self._out = self._out, []
        return out

    def next_deadline(self) -> float | None:
        due = min((at for _, at in self._draining.values()), default=math.inf)
        due = min(due, self._attached.next_deadline() if self._is_server else self._homes.next_deadline(self._now))
        return None if due == math.inf else due

    def neighbours(self) -> frozenset[NodeId]:
        """Return a server's fellow servers and clients, or a client's homes. Live pinned peers are included."""
        pinned = (peer for peer, endpoints in self._pinned.items() if endpoints is not None)
        if self._is_server:
            return frozenset((*self._servers, *self._attached, *pinned))
        return frozenset((*self._homes.current, *pinned))

    def stats(self) -> ClientServerStats:
        return ClientServerStats(
            servers=len(self._servers),
            homes=len(self._homes.current),
            clients=len(self._attached),
            links=len(self._links),
            moves=self._move_count,
            failed=self._failed_count,
            refused=self._refused_count,
            stale=self._stale_count,
            ignored=self._ignored_count,
        )

    # -- members and links

    def _on_member_changed(self, change: MemberChanged) -> None:
        peer, before, after = change.subject, change.before, change.after
        if peer == self._me:
            return
        if after is None or after.status not in _LIVE:
            self._forget(peer, "forgotten" if after is None else f"{after.status.value}: {after.reason}")
            return
        # an incarnation is (boot generation, counter)
        has_restarted = before is not None and before.generation < after.generation
        was_server = peer in self._servers
        is_server = self._settings.server_tag in after.tags
        if has_restarted or was_server != is_server:
            self._forget(peer, "it has restarted" if has_restarted else "its role has changed")
        known = peer in self._members
        self._members[peer] = after
        if peer in self._pinned:
            self._pinned[peer] = after.endpoints
        if is_server and not known:
            self._servers[peer] = None
            self._homes.add(peer, self._now)
        self._reconcile_link(peer, "it is not a neighbour")

    def _forget(self, peer: NodeId, why: str) -> None:
        self._members.pop(peer, None)
        self._servers.pop(peer, None)
        if self._pinned.get(peer) is not None:
            self._pinned[peer] = None
        self._homes.remove(peer)
        self._attached.remove(peer)
        self._draining.pop(peer, None)
        self._reconcile_link(peer, why)

    def _on_link_down(self, peer: NodeId, why: str) -> None:
        if peer not in self._links:
            return
        if self._is_server:
            attachment_id = self._attached.remove(peer)
            if attachment_id is not None:
                self._send(peer, Detached(attachment_id))  # the link may be broken in one direction only
        # `failed` ends the attachment and starts a backoff; it returns whether there was one
        elif self._homes.failed(peer, self._now):
            self._failed_count += 1
        self._draining.pop(peer, None)
        self._reconcile_link(peer, why)

    def _on_pinned(self, peers: Mapping[NodeId, Mapping[str, str] | None]) -> None:
        former, self._pinned = self._pinned, {peer: it for peer, it in peers.items() if peer != self._me}
        for peer in (*self._pinned, *former):
            self._reconcile_link(peer, "no longer pinned")

    def _on_tick(self) -> None:
        now = self._now
        for peer in [peer for peer, (_, close_at) in self._draining.items() if close_at <= now]:
            del self._draining[peer]
            self._reconcile_link(peer, "drained for long enough")
        if self._is_server:
            for client in self._attached.expired(now):
                self._attached.remove(client)
                self._reconcile_link(client, "not heard of for too long")
            return
        for server in self._homes.timed_out(now):
            self._on_server_failed(server, "no answer")
        for server in self._homes.to_renew(now):
            self._attach(server)

    # -- messages

    def _on_message(self, sender: NodeId, message: OverlayMessage) -> None:
        match message:
            case Attach(attachment_id, endpoints):
                self._on_attach(sender, attachment_id, endpoints)
            case Attached(attachment_id):
                self._on_attached(sender, attachment_id)
            case AttachRefused(attachment_id) | Detached(attachment_id) if (
                self._homes.attachment_id(sender) == attachment_id
            ):
                self._on_server_failed(sender, "the peer ended the link")
            case Detached(attachment_id) if self._draining.get(sender, (None, 0.0))[0] == attachment_id:
                del self._draining[sender]
                self._reconcile_link(sender, "drained")
            case Detach(attachment_id):
                if self._attached.detach(sender, attachment_id):
                    self._send(sender, Detached(attachment_id))
                    self._drain(sender, attachment_id)  # keep the link until `Detached` has gone out
                else:
                    self._stale_count += 1
            case AttachRefused() | Detached():
                self._stale_count += 1
            case _:
                self._ignored_count += 1  # another overlay's message: this node or the peer is switching

    def _on_attach(self, client: NodeId, attachment_id: int, endpoints: Mapping[str, str]) -> None:
        if client == self._me or not is_valid_endpoints(endpoints):
            self._ignored_count += 1
            return
        if not self._is_server or client in self._servers or not self._attached.admit(client, attachment_id, self._now):
            self._refused_count += 1
            self._out.append(OverlaySend(client, AttachRefused(attachment_id), endpoints))
            return
        self._draining.pop(client, None)
        self._out += self._links.hold(client, endpoints)
        self._send(client, Attached(attachment_id))

    def _on_attached(self, server: NodeId, attachment_id: int) -> None:
        leaving = self._homes.on_attached(server, attachment_id, self._now)
        if leaving is None:
            self._stale_count += 1
            if server not in self._draining:
                self._send(server, Detach(attachment_id))  # a late reply: do not leave a one-sided attachment
            return
        for other in leaving:
            self._move_count += 1
            attachment_id = self._homes.leave(other)
            self._drain(other, attachment_id)
            self._send(other, Detach(attachment_id))

    # -- actions

    def _attach(self, server: NodeId) -> None:
        attachment_id = self._homes.attachment_id(server)
        assert attachment_id is not None
        self._draining.pop(server, None)
        # this opens the link, so no reason for a drop is needed
        self._reconcile_link(server, "")
        self._send(server, Attach(attachment_id, self._endpoints))

    def _on_server_failed(self, server: NodeId, why: str) -> None:
        """Count a failure of a server, back off from it, and release its link unless it is still needed."""
        self._failed_count += 1
        self._homes.failed(server, self._now)
        self._reconcile_link(server, why)

    def _drain(self, peer: NodeId, attachment_id: int) -> None:
        self._draining[peer] = (attachment_id, self._now + self._settings.drain_timeout_s)

    def _reconcile_link(self, peer: NodeId, why: str) -> None:
        """Keep the link to a peer if any state needs it; otherwise drop the link with the reason `why`."""
        member = self._members.get(peer)
        wanted = (
            (self._is_server and peer in self._servers)
            or peer in self._attached
            or peer in self._draining
            or self._homes.attachment_id(peer) is not None
        )
        endpoints = self._pinned.get(peer)
        if wanted:
            endpoints = member.endpoints if member is not None else self._links.endpoints(peer)
        # None means that the peer is neither wanted nor a live pinned peer, or has no known address
        self._out += self._links.release(peer, why) if endpoints is None else self._links.hold(peer, endpoints)

    def _send(self, peer: NodeId, message: OverlayMessage) -> None:
        member = self._members.get(peer)
        endpoints = member.endpoints if member is not None else self._links.endpoints(peer)
        self._out.append(OverlaySend(peer, message, endpoints))
