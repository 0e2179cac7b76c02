"""A PULL with `durable=true`. The bridge acknowledges an event only when a stop can no longer lose it.

- An event is safe when ZeroMQ has released it. ZeroMQ may then still hold it in a batch of 8 KiB.
- Watching that release is costly. So a small event counts as safe in ZeroMQ's queue, which is short.
- Both remainders are small, and so are the kernel buffers. The stop enlarges the buffers, which then take the rest.
- libzmq discards the unread bytes of a closed ipc connection. There, an event is safe when the program's libzmq has it.
"""

import asyncio
import collections
import logging
import weakref
from collections.abc import Sequence
from typing import Any, Final

from fdn.background import cancel_all, settle, start_task
from fdn.bridge.bodies import MessageParts
from fdn.bridge.sockets import BridgeSocket
from fdn.bridge.subs import take_event
from fdn.client.client import Client
from fdn.values.backoff import Backoff

__all__ = ("DurableMember",)

_log = logging.getLogger("fdn.bridge.one_way")
_UNACKNOWLEDGED_MAX: Final = 256
_SMALL_BYTES: Final = 2048  # times the socket's high-water mark, it must fit the enlarged buffer
_BUFFER_BYTES: Final = 48 * 1024
_LAST_BUFFER_BYTES: Final = 1024 * 1024  # Linux grants about 400 KB by default
_BACKOFF: Final = Backoff(0.001, 0.1)


class DurableMember:
    """One socket's member of a durable group. The stream repeats each event that it has not acknowledged."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._handlers: set[asyncio.Task[Any]] = set()
        self._blocked: collections.deque[tuple[Sequence[Any], asyncio.Future[None]]] = collections.deque()
        self._watched = 0  # events
        self._narrowed: dict[int, float] = {}  # the connections that have a small buffer
        self._disconnects = 0
        self._has_ipc = any(it.scheme == "ipc" for it in socket.options.endpoints)
        self._released: collections.deque[asyncio.Future[None]] = collections.deque()
        self._is_woken = False
        socket.connections.on_disconnect.append(self._on_disconnect)

    async def feed(self) -> None:
        """Join the group, and return when the last PULL has left, or the bridge has stopped."""
        socket = self._socket
        options = socket.options
        concurrency = min(options.limit, _UNACKNOWLEDGED_MAX)
        events = await self._client.subscribe(options.name, self._send, durable=options.queue, concurrency=concurrency)
        _log.info("%s has joined the group %s", socket, options.queue)
        try:
            await socket.during(events.wait_closed(), lambda: socket.connections)
        finally:
            await self._leave(start_task(events.close()))

    async def _leave(self, closing: "asyncio.Task[None]") -> None:
        """Let the handlers finish while a PULL is connected. A cancelled handler gives its event back to the stream."""
        socket = self._socket
        closing.add_done_callback(lambda _: socket.changed.set())
        try:
            await asyncio.sleep(0)  # no further event begins
            await socket.until(lambda: closing.done() or not socket.connections, outlasts_stop=True)
        finally:
            await cancel_all(*self._handlers)
            socket.changed.set()
            if socket.is_stopping:
                socket.connections.set_send_buffers(_LAST_BUFFER_BYTES)
            await closing
            _log.info("%s has left the group %s", socket, socket.options.queue)

    async def _send(self, event: Any) -> None:
        socket = self._socket
        if not (frames := take_event(socket, event, socket.options.topic or "none")):
            return
        if self._narrowed != socket.connections:
            socket.connections.set_send_buffers(_BUFFER_BYTES)
            self._narrowed = dict(socket.connections)
        needs_watch = self._watched or self._has_ipc or sum(map(len, frames)) + 2 * len(frames) > _SMALL_BYTES
        if not (needs_watch or self._blocked or socket.send(frames)):
            socket.queued += 1
            return
        task = asyncio.current_task()
        assert task is not None
        self._handlers.add(task)
        try:
            await (self._send_watched(frames) if needs_watch else self._send_in_turn(frames))
        except asyncio.CancelledError:
            socket.refused += 1
            raise
        finally:
            self._handlers.remove(task)
        if needs_watch:
            socket.sent += 1
        else:
            socket.queued += 1

    async def _send_in_turn(self, frames: Sequence[Any]) -> None:
        """Queue a message in ZeroMQ, behind the messages that wait for room."""
        if self._blocked or self._socket.send(frames):
            queued = self._socket.loop.create_future()
            self._blocked.append((frames, queued))
            if len(self._blocked) == 1:
                self._socket.spawn(self._unblock())
            await queued

    async def _unblock(self) -> None:
        socket = self._socket
        blocked = self._blocked
        while blocked:
            if blocked[0][1].cancelled() or not socket.send(blocked[0][0]):
                settle(blocked.popleft()[1])
            else:
                await socket.until(lambda: socket.is_writable or blocked[0][1].cancelled(), outlasts_stop=True)

    async def _send_watched(self, frames: MessageParts) -> None:
        """Send a message until it is safe. A disconnection in between may have discarded it."""
        self._watched += 1
        try:
            disconnects = None
            while disconnects != self._disconnects:
                disconnects = self._disconnects
                await self._write(frames)
        finally:
            self._watched -= 1

    async def _write(self, frames: MessageParts) -> None:
        socket = self._socket
        released = socket.loop.create_future()
        last = memoryview(frames[-1])
        watch = weakref.ref(last, lambda _: self._on_released(released))
        await self._send_in_turn([*frames[:-1], socket.lend(last)])
        del last
        await released
        del watch
        pause_s = 0.0
        # Among several connections, that of the event is unknown, and a stalled one must not stop the others.
        while self._has_ipc and len(socket.connections) == 1 and socket.connections.unread_bytes():
            pause_s = _BACKOFF.after(pause_s)
            await asyncio.sleep(pause_s)
            socket.connections.catch_up()

    def _on_released(self, released: "asyncio.Future[None]") -> None:
        """Wake the loop once for many messages. pyzmq's thread calls this method."""
        self._released.append(released)
        if not self._is_woken and not self._socket.loop.is_closed():
            self._is_woken = True
            self._socket.loop.call_soon_threadsafe(self._wake_handlers)

    def _wake_handlers(self) -> None:
        self._is_woken = False
        released = [self._released.popleft() for _ in range(len(self._released))]
        self._socket.connections.catch_up()  # libzmq reports a disconnection before it discards the queue
        for each in released:
            settle(each)

    def _on_disconnect(self, descriptor: int, opened_at: float) -> None:
        self._disconnects += 1
