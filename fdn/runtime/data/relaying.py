"""Relaying on the data plane: this node as the origin, the destination or a relay of tunnelled connections.

Relaying uses source routing. The origin writes the path into each RELAY envelope. A relay forwards the envelope to the
next node over its own direct link, and reads nothing else.

- A relay forwards only between live members, so an outsider cannot have anything relayed.
- A relay accepts an envelope only from its predecessor on the path. So a member can forge another member's name only on
  a path that it is part of.
- A path names no node twice, and each node sends only to the next one. So nothing can loop, even if views differ.

A link changes a working route only when its queue is empty and its last message is confirmed, so it loses nothing.
After a broken route, calls with a retry left are repeated at once, and the others end at their deadline.
"""

import asyncio
import collections
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from fdn.runtime.data.relay_connection import (
    BACK,
    DIAL,
    LOST,
    RelayConnection,
    RelayedListener,
    RelayTransport,
    frame_of,
    relay_envelope,
    whole_body,
)
from fdn.runtime.data.relay_hop import RelayHop
from fdn.runtime.links.link import Link
from fdn.settings import RelaySettings
from fdn.transports.batch_intake import Intake
from fdn.transports.channel import Channel
from fdn.transports.limits import Limits
from fdn.transports.transport import Batch, Listener
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.handshake import Hello, Role

if TYPE_CHECKING:
    from fdn.runtime.stats import RelayingStats

__all__ = ("RELAYS_MAX", "PreviousHop", "Relaying", "RelayingPlane")

_ID_MASK = 2**64 - 1
RELAYS_MAX = 5  # the wire format's limit
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_reason_decoder = msgspec.msgpack.Decoder(str)

Relays = tuple[str, ...]


class PreviousHop(Protocol):
    """The node from which an envelope came directly."""

    @property
    def peer(self) -> str: ...

    @property
    def is_client(self) -> bool: ...

    @property
    def channel(self) -> Channel: ...


class RelayingPlane(Protocol):
    """The interface that `Relaying` needs from the data plane."""

    def direct_link(self, node: str, channel: Channel) -> Link:
        """Return the direct link to a member. Raise `Unreachable` if there is none."""

    def is_member(self, node: str) -> bool:
        """Whether a node is alive, or suspected."""

    def on_relayed_batch(self, channel: Channel, listener: Listener, batch: Batch) -> None: ...


class _Inbound(msgspec.Struct):
    """A connection that a peer has dialled to this node over relays."""

    origin: str
    number: int
    relays: Relays  # in the order from the origin to this node
    channel: Channel
    intake: Intake
    # The sequence numbers of the last frame received, and of the last frame sent back.
    received: int = 0
    sent: int = 0
    # Whether traffic other than HELLO and BYE has arrived, so that `on_reached` has been called.
    is_used: bool = False


class Relaying:
    """Carries relayed connections, and forwards other members' frames. All methods belong to the data plane's loop.

    Args:
        settings: Whether relaying is enabled, and the limits of its queues.
        limits: The limits of the plane's transport.
        first_number: The start of the connection numbers, random at each start.
        inbound_max: The largest number of incoming connections. Beyond it, the least recently used one is dropped.
        on_reached: Called with (node, relays) when a member has reached us over relays. The relays are in the order
            from us to the member.
        on_undeliverable: Called with (node, relays) when a connection over those relays has ended with a loss.
    """

    def __init__(
        self,
        *,
        node: str,
        plane: RelayingPlane,
        settings: RelaySettings,
        limits: Limits,
        loop: asyncio.AbstractEventLoop,
        first_number: int,
        inbound_max: int,
        on_reached: Callable[[str, Relays], None],
        on_undeliverable: Callable[[str, Relays], None],
    ) -> None:
        self.node = node
        self.loop = loop
        self.limits = limits
        self._plane = plane
        self._settings = settings
        self._next_number = first_number
        self._inbound_max = inbound_max
        self._on_reached = on_reached
        self._on_undeliverable = on_undeliverable
        self._hops: dict[tuple[str, Channel], RelayHop] = {}
        self._connections: dict[int, RelayConnection] = {}
        # By source, which is the origin's id and its connection number. The least recently used connection is first.
        self._inbound: collections.OrderedDict[bytes, _Inbound] = collections.OrderedDict()
        self._listeners = {channel: RelayedListener(limits, self._send_back) for channel in Channel}
        self._n_relayed = self._n_unrelayed = self._n_lost = self._n_malformed = 0

    def transport(self, target: str, relays: Relays) -> RelayTransport:
        """Return a transport that dials a member over these relays."""
        return RelayTransport(self, target, relays)

    def stats(self) -> "RelayingStats":
        from fdn.runtime.stats import RelayingStats

        return RelayingStats(
            connections=len(self._connections),
            inbound=len(self._inbound),
            relayed=self._n_relayed,
            unrelayed=self._n_unrelayed,
            lost=self._n_lost,
            malformed=self._n_malformed,
        )

    def close(self) -> None:
        """Drop all queued envelopes. Idempotent."""
        for hop in self._hops.values():
            hop.close()
        self._hops.clear()

    def on_hop_lost(self, node: str, channel: Channel) -> None:
        """End the relayed connections whose first hop was this direct link, because their frames in flight are lost."""
        for connection in [each for each in self._connections.values() if each.channel is channel]:
            if connection.relays[0] == node:
                self._lose(connection, f"the {channel} link to the relay {node} was lost")

    def on_gone(self, node: str) -> None:
        """End the connections to, from or through a member that is dead, has left or is forgotten."""
        for connection in [each for each in self._connections.values() if node in (each.target, *each.relays)]:
            self._lose(connection, f"node {node} is gone")
        for source in [source for source, each in self._inbound.items() if each.origin == node]:
            del self._inbound[source]
        for channel in Channel:
            hop = self._hops.pop((node, channel), None)
            if hop is not None:
                hop.close()

    # -- for our own connections

    def hop(self, node: str, channel: Channel) -> RelayHop:
        """See `RelayCarrier.hop`."""
        hop = self._hops.get((node, channel))
        if hop is None:
            settings = self._settings
            hop = self._hops[node, channel] = RelayHop(
                lambda: self._plane.direct_link(node, channel),
                settings.queue_messages_max,
                settings.queue_bytes_max,
                self.loop,
            )
        return hop

    def register(self, connection: RelayConnection) -> int:
        """See `RelayCarrier.register`."""
        self._next_number = number = (self._next_number + 1) & _ID_MASK
        self._connections[number] = connection
        return number

    def unregister(self, connection: RelayConnection) -> None:
        """See `RelayCarrier.unregister`."""
        self._connections.pop(connection.number, None)

    async def wait_open(self, node: str, channel: Channel) -> None:
        """See `RelayCarrier.wait_open`."""
        await self._plane.direct_link(node, channel).wait_open()

    # -- incoming envelopes

    def on_relay(self, sender: PreviousHop, envelope: Envelope, ticket: object) -> None:
        """Validate a RELAY envelope's path.

        Then forward the envelope, or deliver it if this node is its destination.
        """
        meta: dict[int, Any] = envelope.meta or {}
        origin, dest, ttl = meta.get(MetaKey.ORIGIN), meta.get(MetaKey.DEST), meta.get(MetaKey.TTL)
        sequence, path = meta.get(MetaKey.SEQUENCE), meta.get(MetaKey.PATH)
        if (
            not (isinstance(origin, str) and isinstance(dest, str) and isinstance(sequence, int))
            or not (isinstance(path, list) and all(isinstance(node, str) for node in path))
            or not (isinstance(ttl, int) and (envelope.to == LOST or path) and len(path) <= RELAYS_MAX)
            # No node may appear twice.
            or len({origin, dest, *path}) != len(path) + 2
            or envelope.to not in (DIAL, BACK, LOST)
            or sender.is_client
        ):
            self._n_malformed += 1
            return
        relays = tuple(path)
        nodes = (origin, *relays, dest)
        if self.node not in nodes[1:]:
            self._n_malformed += 1
            return
        position = nodes.index(self.node)
        if sender.peer != nodes[position - 1] or not all(
            self._plane.is_member(node) for node in nodes if node != self.node
        ):
            self._n_unrelayed += 1
            return
        # Position 0 is the origin and the last position is the destination, so this node is a relay.
        if position <= len(relays):
            self._forward(sender.channel, envelope, nodes, position, ttl)
        elif envelope.to == DIAL:
            self._on_dial(sender.channel, envelope, origin, relays, sequence)
        else:
            self._on_reply(envelope, origin, relays, sender.peer, sequence)

    def _forward(self, channel: Channel, envelope: Envelope, nodes: Relays, position: int, ttl: int) -> None:
        """Forward an envelope to the next node of its path. If a dialler's frame fails, send `LOST` to the dialler."""
        origin, before = nodes[0], nodes[1:position]

        def unsent(reason: str) -> None:
            self._n_unrelayed += 1
            if envelope.to == DIAL:
                self._send_lost(channel, envelope.id, origin, before, f"relay {self.node}: {reason}")

        if ttl < 1 or not self._settings.enabled:
            unsent("the hop limit is exhausted" if ttl < 1 else "it does not relay (relay.enabled)")
            return
        self._n_relayed += 1
        meta = {**(envelope.meta or {}), int(MetaKey.TTL): ttl - 1}
        onward = Envelope(Kind.RELAY, envelope.to, envelope.id, 0, meta, envelope.body)
        self.hop(nodes[position + 1], channel).send(onward, origin, unsent)

    def _on_dial(self, channel: Channel, envelope: Envelope, origin: str, relays: Relays, sequence: int) -> None:
        """Deliver a dialler's frame to its incoming connection. A gap in the sequence numbers ends the connection."""
        source = f"{origin} {envelope.id}".encode()
        inbound = self._inbound.get(source)
        if inbound is None and sequence == 1 and self._settings.enabled:
            inbound = self._admit(source, channel, envelope.id, origin, relays)
        if inbound is None or sequence != inbound.received + 1 or inbound.relays != relays:
            self._inbound.pop(source, None)
            why = "a frame was lost on the way" if self._settings.enabled else "it accepts no relayed connections"
            self._send_lost(channel, envelope.id, origin, relays, f"node {self.node}: {why}")
            return
        inbound.received = sequence
        self._inbound.move_to_end(source)
        try:
            frame = frame_of(envelope)
        except ValueError, TypeError:
            self._n_malformed += 1
            return
        inbound.intake.take(source, frame)

    def _admit(self, source: bytes, channel: Channel, number: int, origin: str, relays: Relays) -> _Inbound:
        """Create the state of a new incoming connection."""
        listener = self._listeners[channel]

        def receive(batch: Batch) -> None:
            first = batch.envelopes[0]
            if first.kind == Kind.HELLO and not _is_from(first, origin):
                self._n_malformed += 1  # a session's identity comes from its HELLO, and the path must agree
                del self._inbound[source]
                return
            # Only other traffic proves that the route works. A first HELLO may have waited long in a broken link, and a
            # second HELLO or a BYE means that the origin is leaving this route.
            if first.kind not in (Kind.HELLO, Kind.BYE) and not inbound.is_used:
                inbound.is_used = True
                self._on_reached(origin, relays[::-1])
            self._plane.on_relayed_batch(channel, listener, batch)

        inbound = _Inbound(
            origin, number, relays, channel, Intake(f"{channel} over {relays[-1]}", receive, self.limits)
        )
        self._inbound[source] = inbound
        if len(self._inbound) > self._inbound_max:
            self._inbound.popitem(last=False)
        return inbound

    def _on_reply(self, envelope: Envelope, origin: str, relays: Relays, last: str, sequence: int) -> None:
        """Handle `BACK` or `LOST` for a connection that we dialled. A relay may originate only `LOST`."""
        connection = self._connections.get(envelope.id)
        if connection is None:
            self._n_unrelayed += 1  # the connection has already ended
            return
        if last != connection.relays[0] or origin not in (connection.target, *connection.relays):
            self._n_malformed += 1
            return
        try:
            if envelope.to == LOST:
                # The reason is a peer's text, so its length is bounded.
                self._lose(connection, _reason_decoder.decode(whole_body(envelope))[:500])
            elif origin == connection.target and relays == connection.relays[::-1]:
                connection.on_back(sequence, frame_of(envelope))
            else:
                self._n_malformed += 1
        except ValueError, TypeError:
            self._n_malformed += 1

    # -- outgoing envelopes

    def _send_back(self, source: bytes, frame: bytes) -> bool:
        inbound = self._inbound.get(source)
        if inbound is None:
            return False
        inbound.sent += 1
        back = inbound.relays[::-1]
        envelope = relay_envelope(BACK, inbound.number, self.node, inbound.origin, back, inbound.sent, frame)
        self.hop(back[0], inbound.channel).send(envelope, self.node, self._count_unsent)
        return True

    def _send_lost(self, channel: Channel, number: int, origin: str, before: Relays, reason: str) -> None:
        """Send `LOST` to the dialler `origin`.

        `before` are the relays between it and this node, in the dialler's order.
        """
        back = before[::-1]
        body = msgspec.Raw(msgspec.msgpack.encode(reason))
        envelope = relay_envelope(LOST, number, self.node, origin, back, 0, body)
        self.hop(back[0] if back else origin, channel).send(envelope, self.node, self._count_unsent)

    def _count_unsent(self, reason: str) -> None:
        self._n_unrelayed += 1

    def _lose(self, connection: RelayConnection, reason: str) -> None:
        self._n_lost += 1
        connection.lost(reason)
        self._on_undeliverable(connection.target, connection.relays)


def _is_from(envelope: Envelope, origin: str) -> bool:
    """Whether a HELLO comes from the node `origin`, and not from a client."""
    try:
        hello = _hello_decoder.decode(envelope.body)
    except ValueError, TypeError, RecursionError:
        return False
    return hello.identity.node == origin and hello.role is Role.NODE
