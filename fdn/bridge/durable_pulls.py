"""Feeds PULL programs with `durable=true` from a durable consumer group.

The bridge acknowledges an event only when it is *safe*: a stop of the bridge can no longer lose it.
`fdn.bridge.handover` tracks an event until then, which is costly. So over TCP, a small event counts as safe as soon as
it is in ZeroMQ's queue. That holds because the queue is short and the kernel buffers are small. At a stop, the bridge
enlarges the buffers, which then take the rest of the queue.

An event is *watched*, which means tracked, in three cases:

- It exceeds `_SMALL_BYTES`.
- Another watched event is pending, so ZeroMQ's queue may hold more than the enlarged buffers take.
- The socket has an ipc address, where libzmq discards the unread bytes of a closed connection.

A subscription limits only the number of unacknowledged events. To limit their bytes, the member closes its subscription
when `_held_bytes` reaches `queue_bytes_max`, and subscribes again below half of that.

The events that wait for stalled PULLs can fill a subscription's window, although another PULL is idle. The window is
then *jammed*. The member closes that subscription too, and subscribes again for a new window.
"""

import asyncio
import logging
from typing import Any, Final

from fdn.bridge.handover import BUFFER_BYTES, EventHandover
from fdn.bridge.sockets import BridgeSocket
from fdn.bridge.subs import take_event
from fdn.bridge.unread_events import UnreadEvents
from fdn.client.client import Client
from fdn.scopes.background import TaskSet, cancel_all, start_task

__all__ = ("DurableMember",)

_log = logging.getLogger(__name__)
_UNACKNOWLEDGED_MAX: Final = 256
_JAM_S: Final = 0.25  # a full window counts as jammed after this time without an acknowledgement
_HELD_MAX: Final = 512  # the unacknowledged events of all windows, for each connection
# the largest untracked event; a full ZeroMQ queue of these must fit into the enlarged buffer
_SMALL_BYTES: Final = 2048
_FRAME_BYTES: Final = 42  # the overhead of one frame on the wire, under CURVE


class DurableMember:
    """One socket's membership of a durable group. The stream redelivers each event that is not acknowledged."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._handover = EventHandover(socket)
        self._unread = UnreadEvents(socket)
        self._handlers: set[asyncio.Task[Any]] = set()  # the handlers that wait until their event is safe
        self._held_bytes = 0  # the bytes of those handlers' events
        self._window: set[asyncio.Task[Any]] = set()  # those handlers that the present subscription has started
        self._watched = 0  # the number of events that the handover tracks
        self._is_member = False
        self._narrowed: dict[int, float] = {}  # the connections whose kernel buffer has been made small

    async def feed(self) -> None:
        """Pass the group's events to the PULLs, until the last PULL has left or the bridge stops."""
        socket = self._socket
        closing = TaskSet()
        try:
            while socket.connections and not socket.is_stopping:
                await self._take_until_full(closing)
                await socket.until(lambda: 2 * self._held_bytes < socket.queue_bytes_max or not socket.connections)
        finally:
            await self._leave(closing)

    async def _take_until_full(self, closing: TaskSet) -> None:
        """Stay subscribed while the held events are below the byte limit, and the window is not jammed.

        Then close the subscription in the background, which lets its handlers finish.
        """
        socket = self._socket
        options = socket.options
        concurrency = min(options.limit, _UNACKNOWLEDGED_MAX)
        self._window = set()
        events = await self._client.subscribe(options.name, self._send, durable=options.queue, concurrency=concurrency)
        if not self._is_member:
            self._is_member = True
            _log.info("%s has joined the group %s", socket, options.queue)
        jam = start_task(self._until_jammed(concurrency))
        jam.add_done_callback(lambda _: socket.changed.set())
        try:
            await socket.run_while(
                events.wait_closed(),
                lambda: socket.connections and self._held_bytes < socket.queue_bytes_max and not jam.done(),
            )
        finally:
            jam.cancel()
            closing.keep(start_task(events.close())).add_done_callback(lambda _: socket.changed.set())

    async def _until_jammed(self, window_size: int) -> None:
        """Return when the window is full and makes no progress, although a PULL could take an event."""
        socket = self._socket
        while True:
            acknowledged = socket.sent + socket.queued
            await asyncio.sleep(_JAM_S)
            if (
                len(self._window) >= window_size
                and socket.sent + socket.queued == acknowledged
                and len(self._handlers) + window_size <= _HELD_MAX * len(socket.connections)
                and self._handover.has_idle_connection()
            ):
                return

    async def _leave(self, closing: TaskSet) -> None:
        """Let the handlers finish while a PULL is connected. A cancelled handler gives its event back to the stream."""
        socket = self._socket
        try:
            await asyncio.sleep(0)  # lets the subscription's close begin, so that no further handler starts
            await socket.until(lambda: not closing or not socket.connections, outlasts_stop=True)
        finally:
            await cancel_all(*self._handlers)
            await asyncio.gather(*closing)
            if self._is_member:
                self._is_member = False
                _log.info("%s has left the group %s", socket, socket.options.queue)

    async def _send(self, event: Any) -> None:
        """Handle one event: send it, and return when it is safe. Returning acknowledges the event."""
        socket = self._socket
        if not (frames := take_event(socket, event, socket.options.topic or "none")):
            return
        if self._narrowed != socket.connections:
            new = socket.connections.items() - self._narrowed.items()
            self._narrowed = dict(socket.connections)
            for descriptor, _ in new:
                socket.connections.set_send_buffer(descriptor, BUFFER_BYTES)
        size = sum(map(len, frames)) + _FRAME_BYTES * len(frames)
        is_watched = size > _SMALL_BYTES or self._watched > 0 or self._handover.has_ipc
        # The fast path: send an unwatched event directly, unless earlier events wait. `send` returns 0 on success.
        if not (is_watched or self._handlers or socket.send(frames)):
            socket.queued += 1
            self._unread.on_acknowledged(event.stream, event.sequence)
            return
        task = asyncio.current_task()
        assert task is not None
        self._handlers.add(task)
        self._window.add(task)
        self._watched += is_watched
        self._hold(size)
        try:
            await self._handover.submit(frames, is_watched=is_watched)
        except asyncio.CancelledError:
            socket.refused += 1
            raise
        finally:
            self._handlers.remove(task)
            self._window.discard(task)
            self._watched -= is_watched
            self._hold(-size)
        self._unread.on_acknowledged(event.stream, event.sequence)
        if is_watched:
            socket.sent += 1
        else:
            socket.queued += 1

    def _hold(self, size: int) -> None:
        self._held_bytes += size
        # Wake `feed` only where one of its two thresholds, the limit or half of it, may have been crossed.
        if 2 * (self._held_bytes + abs(size)) >= self._socket.queue_bytes_max:
            self._socket.changed.set()
