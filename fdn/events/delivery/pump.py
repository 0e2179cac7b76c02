"""Transmission and retransmission of a `Sender`'s messages, as far as their links have capacity.

An open link with capacity needs no asyncio task. A destination gets one waiting task while its link is closed or full,
and one retransmission timer while it has unacknowledged messages.
"""

import asyncio
from collections.abc import Iterable

from fdn.background import cancel, start_task
from fdn.errors import Unreachable
from fdn.events.delivery.backoff import RetransmitPauses
from fdn.events.delivery.consignment import CHANNELS
from fdn.events.delivery.sender import Sender, Transmission, Way
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.links.link import Link
from fdn.runtime.loops.pausing import pause
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("DeliveryPump",)


class DeliveryPump:
    """Writes due messages to their links, and runs the retransmission timers.

    Args:
        blocked_s: The delay before a retry on an open link that has no credit.
    """

    def __init__(
        self,
        sender: Sender,
        links: DataLinks,
        backoff: RetransmitPauses,
        blocked_s: float,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._sender = sender
        self._data_links = links
        self._backoff = backoff
        self._blocked_s = blocked_s
        self._loop = loop
        self._connections: dict[Way, Connection] = {}  # the connection last used for each destination
        self._timers: dict[Way, asyncio.TimerHandle] = {}
        self._carriers: dict[Way, asyncio.Task[None]] = {}
        self._closed = False

    def send(self, way: Way) -> None:
        """Send the due messages for one destination while its link has capacity, and schedule the rest."""
        if not self._sender.has_open(way) or self._closed:
            return
        link = self._link(way)
        connection = None if link is None else link.connection
        now = self._loop.time()
        if connection is not None:
            if self._connections.get(way) is not connection:
                if way in self._connections:
                    self._sender.on_open(way)  # messages sent on the previous connection may be lost
                self._connections[way] = connection
            while not connection.full:
                # Do not retransmit without credit: the earlier transmission is only waiting, here or at the peer.
                transmission = self._sender.take(way, now, only_new=not connection.has_credit)
                if transmission is None:
                    break
                message = transmission.consignment.message
                if link is not None and transmission.consignment.sends > 1:
                    link.retransmitted += 1
                if message.kind == Kind.CAST and link is not None and link.lanes_admitted > 1:
                    self._data_links.lanes(link.peer, link.channel).on_cast(message.to)
                if message.priority:
                    connection.send_ranked(_envelope(transmission), message.priority, "", message.deadline_at)
                else:
                    connection.send(_envelope(transmission), message.deadline_at)
        if self._sender.has_due(way, now):
            if connection is None or connection.full:
                if way not in self._carriers:
                    self._carriers[way] = start_task(self._carry(way), self._loop, name="fdn-delivery")
            else:
                self._set_timer(way, now + self._blocked_s)
        else:
            self._set_timer(way, self._sender.next_deadline(way))

    def is_blocked(self, way: Way) -> bool:
        """Return whether messages for this destination wait for a link to open or for its capacity."""
        return way in self._carriers

    def send_exempt(self, way: Way, envelopes: Iterable[Envelope]) -> None:
        """Send envelopes that need no credit and may be lost."""
        link = self._link(way)
        if link is not None:
            for envelope in envelopes:
                link.send_exempt(envelope)

    def forget(self, way: Way) -> None:
        """Drop the connection and the timer of a destination whose node is gone."""
        self._connections.pop(way, None)
        timer = self._timers.pop(way, None)
        if timer is not None:
            timer.cancel()

    async def close(self) -> None:
        """Stop sending, and cancel all timers and waiting tasks."""
        self._closed = True
        carriers = list(self._carriers.values())
        cancel(*carriers, *self._timers.values())
        await asyncio.gather(*carriers, return_exceptions=True)

    async def _carry(self, way: Way) -> None:
        """Wait for the link to open and to have capacity, and send, until no message is due."""
        failures = 0
        try:
            while self._sender.has_due(way, self._loop.time()):
                try:
                    link = self._data_links.link(way[0], CHANNELS[way[1]])
                    connection = await link.wait_open()
                    await connection.wait_room()
                except Unreachable:
                    failures += 1  # a link has its own redial backoff; this one covers failures that have none
                    await pause(self._loop, self._backoff.pause(failures))
                    continue
                failures = 0
                self.send(way)
                if link.connection is connection and not connection.full:
                    return  # the remaining messages lack credit; the timer retries them
        finally:
            del self._carriers[way]
            if not self._closed:
                self._set_timer(way, self._sender.next_deadline(way))

    def _link(self, way: Way) -> Link | None:
        try:
            return self._data_links.link(way[0], CHANNELS[way[1]])
        except Unreachable:
            return None

    def _set_timer(self, way: Way, at: float | None) -> None:
        timer = self._timers.get(way)
        if at is None or (timer is not None and timer.when() <= at):
            return
        if timer is not None:
            timer.cancel()
        self._timers[way] = self._loop.call_at(at, self._on_timer, way)

    def _on_timer(self, way: Way) -> None:
        timer = self._timers.pop(way)
        now = self._loop.time()
        if now - timer.when() > self._blocked_s / 2:
            # the event loop was blocked, so the ACK may be waiting unread
            self._set_timer(way, now + self._blocked_s / 2)
        else:
            self._sender.remind(way, now)
            self.send(way)


def _envelope(transmission: Transmission) -> Envelope:
    consignment = transmission.consignment
    message = consignment.message
    meta = {**message.meta, int(MetaKey.DELIVERY): transmission.tag}
    if consignment.sends > 1:
        meta[int(MetaKey.ATTEMPT)] = consignment.sends - 1
    if consignment.group and (message.kind == Kind.EVENT or consignment.group != message.to):
        meta[int(MetaKey.GROUPS)] = [consignment.group]
    return Envelope(message.kind, message.to, consignment.number, 0, meta, message.body)
