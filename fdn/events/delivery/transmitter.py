"""Transmission and retransmission of a `Sender`'s messages, as far as their links have capacity.

An open link with capacity needs no asyncio task. A destination gets one waiting task while its link is closed or full,
and one retransmission timer while it has unacknowledged messages.

A *destination* is a pair of node id and channel name. *Credit* is the flow-control window that the peer grants. A
connection without credit queues messages, and is *full* when it can queue no more.
"""

import asyncio
import functools
from collections.abc import Callable, Iterable

from fdn.errors import Unreachable
from fdn.events.delivery.backoff import RetransmitBackoff
from fdn.events.delivery.message_copies import CHANNELS, destination_of
from fdn.events.delivery.sender import Destination, Sender, Transmission
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.links.link import Link
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.scopes.background import cancel, start_task
from fdn.transports.channel import Channel
from fdn.transports.transport import Connection, EventKind
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("DeliveryTransmitter",)


class DeliveryTransmitter:
    """Writes due messages to their links, and runs the retransmission timers.

    Args:
        blocked_s: The delay before a retry on an open link that has no credit.
    """

    def __init__(
        self,
        sender: Sender,
        links: DataLinks,
        backoff: RetransmitBackoff,
        blocked_s: float,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._sender = sender
        self._data_links = links
        self._backoff = backoff
        self._blocked_s = blocked_s
        self._loop = loop
        self._connections: dict[Destination, Connection] = {}  # the connection last used for each destination
        self._timers: dict[Destination, asyncio.TimerHandle] = {}
        self._waiting_tasks: dict[Destination, asyncio.Task[None]] = {}
        self._closed = False

    def send(self, destination: Destination, below: int = 0) -> None:
        """Send the due messages for one destination while its link has capacity, and schedule the rest.

        Args:
            below: Send only the copies with a lower number now. 0 sets no limit.
        """
        if not self._sender.has_open(destination) or self._closed:
            return
        link = self._link(destination)
        connection = None if link is None else link.connection
        now = self._loop.time()
        if connection is not None:
            if self._connections.get(destination) is not connection:
                if destination in self._connections:
                    self._sender.on_open(destination)  # messages sent on the previous connection may be lost
                self._connections[destination] = connection
            while not connection.full:
                # Do not retransmit without credit: the earlier transmission is only waiting, here or at the peer.
                transmission = self._sender.take(destination, now, only_new=not connection.has_credit, below=below)
                if transmission is None:
                    break
                message = transmission.copy.message
                if link is not None and transmission.copy.sends > 1:
                    link.retransmitted += 1
                # With several lanes (parallel connections), later calls to the service must stay behind this cast.
                if message.kind == Kind.CAST and link is not None and link.lanes_admitted > 1:
                    self._data_links.lanes(link.peer, link.channel).on_cast(message.to)
                if message.priority:
                    # The empty argument is `latest`: these messages are never conflated.
                    connection.send_ranked(_envelope(transmission), message.priority, "", message.deadline_at)
                else:
                    connection.send(_envelope(transmission), message.deadline_at)
        if self._sender.has_due(destination, now):
            if connection is None or connection.full:
                if destination not in self._waiting_tasks:
                    self._waiting_tasks[destination] = start_task(
                        self._send_when_ready(destination), self._loop, name="fdn-delivery"
                    )
            else:
                self._set_timer(destination, now + self._blocked_s)
        else:
            self._set_timer(destination, self._sender.next_deadline(destination))

    def earlier_events(self, node: str) -> Callable[[], None]:
        """Return a function that sends a node the events that have been submitted until now."""
        destination = destination_of(node, Kind.EVENT)
        return functools.partial(self.send, destination, self._sender.next_number(destination))

    def is_blocked(self, destination: Destination) -> bool:
        """Return whether messages for this destination wait for a link to open or for its capacity."""
        return destination in self._waiting_tasks

    def send_exempt(self, destination: Destination, envelopes: Iterable[Envelope]) -> None:
        """Send envelopes that need no credit and may be lost."""
        link = self._link(destination)
        if link is not None:
            for envelope in envelopes:
                link.send_exempt(envelope)

    def resume(self, node: str) -> None:
        """Send all copies for a node that has returned, without the rest of a backoff."""
        for channel in CHANNELS:
            cancel(self._waiting_tasks.pop((node, channel), None))
            link = self._data_links.first.get((node, CHANNELS[channel]))
            if link is None or link.connection is None:
                self._sender.on_open((node, channel))
            self.send((node, channel))

    def is_refused(self, node: str) -> bool:
        """Return whether a node's port has refused the last dial."""
        return any(link.last_loss is EventKind.REFUSED for link in self._data_links.to(node))

    def forget(self, destination: Destination) -> None:
        """Drop the connection and the timer of a destination whose node is gone."""
        self._connections.pop(destination, None)
        timer = self._timers.pop(destination, None)
        if timer is not None:
            timer.cancel()

    async def close(self) -> None:
        """Stop sending, and cancel all timers and waiting tasks."""
        self._closed = True
        tasks = list(self._waiting_tasks.values())
        cancel(*tasks, *self._timers.values())
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _send_when_ready(self, destination: Destination) -> None:
        """Wait for the link to open and to have capacity, and send, until no message is due."""
        failures = 0
        task = asyncio.current_task()
        try:
            while self._sender.has_due(destination, self._loop.time()):
                try:
                    link = self._data_links.link(destination[0], CHANNELS[destination[1]])
                    connection = await link.wait_open()
                    await connection.wait_capacity()
                except Unreachable:
                    failures += 1  # a link has its own redial backoff; this one covers failures that have none
                    await sleep_on(self._loop, self._backoff.delay_s(failures))
                    continue
                failures = 0
                self.send(destination)
                if link.connection is connection and not connection.full:
                    return  # the remaining messages lack credit; the timer retries them
        finally:
            if self._waiting_tasks.get(destination) is task:  # `resume` may have replaced the task
                del self._waiting_tasks[destination]
            if not self._closed:
                self._set_timer(destination, self._sender.next_deadline(destination))

    def _link(self, destination: Destination) -> Link | None:
        try:
            return self._data_links.link(destination[0], CHANNELS[destination[1]])
        except Unreachable:
            return None

    def _set_timer(self, destination: Destination, at: float | None) -> None:
        timer = self._timers.get(destination)
        if at is None or (timer is not None and timer.when() <= at):
            return
        if timer is not None:
            timer.cancel()
        self._timers[destination] = self._loop.call_at(at, self._on_timer, destination)

    def _on_timer(self, destination: Destination) -> None:
        timer = self._timers.pop(destination)
        now = self._loop.time()
        if now - timer.when() > self._blocked_s / 2:
            # the event loop was blocked, so the ACK may be waiting unread
            self._set_timer(destination, now + self._blocked_s / 2)
        else:
            connection = self._connections.get(destination)
            kind = Kind.EVENT if destination[1] == Channel.EVENTS.value else Kind.CAST
            departures = None if connection is None else connection.departure_times(kind)
            self._sender.mark_retransmits(destination, now, departures)
            self.send(destination)


def _envelope(transmission: Transmission) -> Envelope:
    copy = transmission.copy
    message = copy.message
    meta = {**message.meta, int(MetaKey.DELIVERY): transmission.tag}
    if copy.sends > 1:
        # On the wire, ATTEMPT is the number of earlier transmissions.
        meta[int(MetaKey.ATTEMPT)] = copy.sends - 1
    # Without GROUPS, the receiver takes a cast's `to` as its group.
    # A kept copy names even the empty group, so that a node whose subscriber has ended meanwhile refuses it.
    if (copy.group or copy.kept_until) and (message.kind == Kind.EVENT or copy.group != message.to):
        meta[int(MetaKey.GROUPS)] = [copy.group]
    # The envelope's `id` is the sequence number. The connection fills in `deadline_ms` (0 here) when it sends.
    return Envelope(message.kind, message.to, copy.number, 0, meta, message.body)
