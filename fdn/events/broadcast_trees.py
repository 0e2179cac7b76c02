"""Broadcast of events along Plumtree trees, for sparse overlays in which many nodes subscribe to an event.

Such an event crosses the `events` channel of every node, subscribed or not. The protocol runs on the user's loop, never
on the path of the heartbeats. A node with a stalled loop therefore forwards nothing. The nodes behind it get
announcements from other neighbours, and request the event from those.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import Unreachable
from fdn.events.reorder_buffer import EventReorderBuffer
from fdn.runtime.data.data_plane import DataPlane, Origin, Ticket
from fdn.runtime.loops.core_pump import CorePump
from fdn.scopes.background import start_task
from fdn.settings import EventSettings
from fdn.topologies import plumtree
from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import Tick
from fdn.transports.channel import Channel
from fdn.transports.parcel import Parcel
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.events.stats import EventTreesStats

__all__ = ("EVENT_TREES", "EventTrees", "TreeEvent")

EVENT_TREES: Final = "fdn.events"
_SETTINGS: Final = plumtree.PlumtreeSettings()


class TreeEvent(msgspec.Struct, frozen=True, array_like=True):
    """An event as the payload of a Plumtree broadcast.

    Attributes:
        subject: The event's subject.
        meta: The meta of the event's envelope.
        deadline_ms: The time left until the deadline when the event was published; 0 for no deadline.
        body: The encoded payload.
    """

    subject: str
    meta: dict[int, Any] | None
    deadline_ms: int
    body: msgspec.Raw


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(TreeEvent)


class EventTrees:
    """Broadcasts and receives events along trees. All methods belong to the data plane's loop.

    Args:
        deliver: Called once for each event of another node, with that node's id, in the order of publication.
    """

    def __init__(
        self,
        node: str,
        generation: int,
        plane: DataPlane,
        settings: EventSettings,
        loop: asyncio.AbstractEventLoop,
        deliver: Callable[[str, TreeEvent], None],
        on_gap: Callable[[], object] = bool,
    ) -> None:
        self._node = NodeId(node)
        self._data_links = plane.links
        self._loop = loop
        self._deliver = deliver
        self._on_gap = on_gap
        self._core = plumtree.Plumtree(self._node, generation, _SETTINGS)
        self._reorder_buffer: EventReorderBuffer[tuple[str, TreeEvent]] = EventReorderBuffer(
            settings.gap_s, _SETTINGS.missing_max
        )
        self._reorder_buffer.on_lost = self._report_lost
        # The pump runs the timers of two pure cores, Plumtree and the reorder buffer, and passes their effects to a
        # callback. The empty callback is `settled`, which this class does not need.
        self._pump = CorePump(loop, lambda: None)
        self._driven = self._pump.drive(self._core, self._carry_out)
        self._pump.drive(_GapTimeouts(self._reorder_buffer), lambda event: self._deliver(*event))
        self._peers: frozenset[str] = frozenset()
        self._malformed = 0
        # The data plane passes the CORE envelopes that are addressed to this name to `_on_message`.
        plane.protocols[EVENT_TREES] = self._on_message

    def set_neighbours(self, peers: frozenset[str]) -> None:
        """Set the overlay neighbours with which this node exchanges broadcasts."""
        if peers == self._peers:
            return
        for peer in sorted(self._peers - peers):
            self._driven.feed(plumtree.NeighborDown(NodeId(peer)))
        for peer in sorted(peers - self._peers):
            self._driven.feed(plumtree.NeighborUp(NodeId(peer)))
        self._peers = peers

    async def broadcast(self, event: Envelope, deadline_at: float) -> bool:
        """Broadcast an event to all other nodes, as soon as a neighbour has capacity.

        Args:
            event: The envelope, with its body as `fdn.messages.payloads.encode` makes it.
            deadline_at: Loop time after which the event expires; 0.0 for no deadline.

        Returns:
            False if nothing was sent: there is no neighbour, or the body is a `Parcel` or too large.
        """
        if not self._peers or type(event.body) is Parcel:
            return False
        body = event.body if isinstance(event.body, msgspec.Raw) else msgspec.Raw(_encode(event.body))
        if len(body) > _SETTINGS.payload_bytes_max:
            return False
        await self._wait_for_capacity()
        # At least 1, because 0 means no deadline.
        left_ms = max(1, int((deadline_at - self._loop.time()) * 1000)) if deadline_at else 0
        payload = _encode(TreeEvent(event.to, event.meta, left_ms, body))
        if len(payload) > _SETTINGS.payload_bytes_max:
            return False
        self._driven.feed(plumtree.Broadcast(payload))
        return True

    def close(self) -> None:
        """Stop forwarding. Idempotent."""
        self._pump.close()

    def stats(self) -> "EventTreesStats":
        from fdn.events.stats import EventTreesStats

        return EventTreesStats(
            self._core.stats(), self._reorder_buffer.lost, self._reorder_buffer.late, self._malformed
        )

    async def _wait_for_capacity(self) -> None:
        """Wait until one eager neighbour has capacity. Slower neighbours request the events that they miss."""
        connections = self._connections()
        if connections and all(connection.full for connection in connections):
            waiting = [start_task(connection.wait_capacity(), self._loop) for connection in connections]
            try:
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for each in waiting:
                    each.cancel()

    def _report_lost(self, publisher: str, count: int) -> None:
        """Report a gap, whose subjects are unknown."""
        self._data_links.on_dropped("event", ">", f"the broadcast tree of {publisher} has not brought them", count)
        self._on_gap()

    def _connections(self) -> list[Connection]:
        found = []
        for peer in self._core.eager_push_peers():
            try:
                connection = self._data_links.link(peer, Channel.EVENTS).connection
            except Unreachable:
                continue
            if connection is not None:
                found.append(connection)
        return found

    def _on_message(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        try:
            if origin.is_client:
                raise RemoteProtocolError("a client cannot be a neighbour")
            message = plumtree.decode(envelope.body)
        except RemoteProtocolError:
            self._malformed += 1
            return
        self._driven.feed(plumtree.PlumtreeReceived(NodeId(origin.peer), message))

    def _carry_out(self, effect: plumtree.PlumtreeEffect) -> None:
        match effect:
            case plumtree.PlumtreeSend(peer, message):
                self._send(peer, message)
            # `id.root` is the publishing node. The publisher delivers to its own subscribers itself.
            case plumtree.Delivered(id, payload) if id.root != self._node:
                self._take(id, payload)
            case _:
                pass  # a missed event leaves a gap, which the reorder buffer gives up after its timeout

    def _send(self, peer: str, message: plumtree.Message) -> None:
        try:
            link = self._data_links.link(peer, Channel.EVENTS)
        except Unreachable:
            return  # the neighbour has just gone
        link.send_exempt(Envelope(Kind.CORE, EVENT_TREES, body=msgspec.Raw(plumtree.encode(message))))

    def _take(self, id: plumtree.BroadcastId, payload: bytes) -> None:
        try:
            event = _decoder.decode(payload)
        except ValueError, RecursionError:
            self._malformed += 1
            return
        now = self._loop.time()
        for root, ready in self._reorder_buffer.take(id.root, id.generation, id.number, (id.root, event), now):
            self._deliver(root, ready)


class _GapTimeouts:
    """Adapts `EventReorderBuffer` to the interface of a core, so that `CorePump` runs its gap timeouts."""

    def __init__(self, sequence: EventReorderBuffer[tuple[str, TreeEvent]]) -> None:
        self._sequence = sequence
        self.next_deadline = sequence.next_deadline

    def handle(self, input: Tick, now: float, /) -> list[tuple[str, TreeEvent]]:
        return self._sequence.expire(now)
