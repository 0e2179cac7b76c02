"""PULL programs receive events as a member of a queue group, or of a durable group.

A PULL that falls behind tells the PUSHes through its full group (`fdn.bridge.receivers`). It leaves its group while
another member has room, as ZeroMQ skips a full peer. It leaves by draining, so no event in flight is lost.
"""

import asyncio
import collections
import logging
import weakref
from typing import Any, Final

from fdn.background import cancel_all, done_within, settle, start_task
from fdn.bridge.bodies import MessageParts
from fdn.bridge.receivers import ReceiverCounts, full_group
from fdn.bridge.sockets import BridgeSocket
from fdn.bridge.subs import SLOW, take_event
from fdn.client.client import Client, ClientSubscription

__all__ = ("feed_pulls",)

_log = logging.getLogger("fdn.bridge.one_way")
_BACKLOG_MAX: Final = 1024  # events; a subscription holds several times as many, for the PUSHes' open windows
_LINGER_S: Final = 0.3  # for which the last member stays after its PULL has left, so that the PUSHes notice in time
_POLL_S: Final = 0.05
_UNACKNOWLEDGED_MAX: Final = 128
# ZeroMQ releases a small message when it has copied the message into a batch of 8 KiB, which may wait for the kernel.
# A small kernel buffer can grow at the stop, and takes that last batch.
_BUFFER_BYTES: Final = 32 * 1024
_LAST_BUFFER_BYTES: Final = 1024 * 1024


async def feed_pulls(socket: BridgeSocket, client: Client) -> None:
    """Be a member of the group while a PULL is connected, until the bridge stops."""
    member = _DurableMember(socket, client) if socket.options.durable else _Member(socket, client)

    async def feed_while_connected() -> None:
        await socket.until(lambda: socket.is_writable and socket.connections)
        if not socket.is_stopping:
            await member.feed()

    await socket.persist(feed_while_connected)


class _Member:
    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._group = socket.options.queue
        self._members = ReceiverCounts(client, "subscribe", socket.options.name)
        self._is_full = False

    async def feed(self) -> None:
        """Join the group, and return when the PULL has got the last event of this membership."""
        socket = self._socket
        self._is_full = False
        async with await self._client.subscribe(socket.options.name, queue=self._group) as events:
            _log.info("%s has joined the group %s", socket, self._group)
            tasks = [start_task(self._send_all(events)), start_task(self._steer(events))]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                done.pop().result()
            finally:
                await cancel_all(*tasks)
                _log.info("%s has left the group %s", socket, self._group)

    async def _send_all(self, events: ClientSubscription) -> None:
        socket = self._socket
        shape = socket.options.topic or "none"
        frames = None
        counted = 0  # of `events.dropped`: each event's `missed` reports all overflows before it
        try:
            async for event in events:
                counted = events.dropped
                if frames := take_event(socket, event, shape):
                    while socket.send(frames):
                        self._set_full(True)
                        await socket.until(lambda: socket.is_writable, outlasts_stop=True)
                    socket.queued += 1
                    frames = None
                if (pending := events.pending) >= _BACKLOG_MAX:
                    self._set_full(True)
                    if not pending % _BACKLOG_MAX:
                        await asyncio.sleep(0)
                elif not pending:
                    self._set_full(False)
        finally:
            socket.received += events.dropped - counted + events.pending
            socket.drop(SLOW, events.dropped - counted)
            socket.drop("the PULL or the bridge has ended", events.pending + bool(frames))

    def _set_full(self, is_full: bool) -> None:
        if is_full != self._is_full:
            self._is_full = is_full
            self._socket.changed.set()

    def _must_leave(self) -> bool:
        return self._socket.is_stopping or not self._socket.connections

    async def _steer(self, events: ClientSubscription) -> None:
        """Hold the PUSHes back while the PULL is behind. Return when the kept events have no PULL to wait for."""
        socket = self._socket
        has_left = False
        while not has_left:
            await socket.until(lambda: self._is_full or self._must_leave())
            async with await self._join_full_group():
                if has_left := await self._await_turn_to_leave():
                    await events.drain()
        while await done_within(self._client.timeout, socket.until(lambda: socket.connections)) and socket.connections:
            await self._hold_back_if_alone()

    async def _await_turn_to_leave(self) -> bool:
        """Return True when the member should leave the group, and False when the PULL has caught up."""
        socket = self._socket
        needed_at = socket.loop.time()
        while self._is_full or self._must_leave():
            counts = await self._members.ask() or {}
            if counts.get(self._group, 0) > counts.get(full_group(self._group), 0):
                return True
            if not self._must_leave():
                needed_at = socket.loop.time()
            elif socket.loop.time() - needed_at >= _LINGER_S:
                return True
            caught_up = socket.until(lambda: not self._is_full and not self._must_leave(), outlasts_stop=True)
            await done_within(_POLL_S, caught_up)
        return False

    async def _hold_back_if_alone(self) -> None:
        """After leaving, keep the PUSHes waiting if the other members have left too."""

        async def is_alone() -> bool:
            await asyncio.sleep(10 * _POLL_S)
            counts = await self._members.ask()
            return counts is not None and self._group not in counts and not self._must_leave()

        if await is_alone():
            async with await self._join_full_group():
                while await is_alone():
                    self._socket.warn("the group %s misses events, because its only PULL is full", self._group)

    async def _join_full_group(self) -> ClientSubscription:
        return await self._client.subscribe(self._socket.options.name, lambda _: None, queue=full_group(self._group))


class _DurableMember:
    """Acknowledges an event only when it has left ZeroMQ's queue. The stream repeats every other event."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._handlers: set[asyncio.Task[Any]] = set()
        self._in_turn = asyncio.Lock()
        self._narrowed: dict[int, float] = {}  # the connections that have a small buffer
        self._disconnects = 0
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
        closing = None
        try:
            await socket.during(events.wait_closed(), lambda: socket.connections)
            closing = start_task(events.close())  # it lets the handlers finish
            closing.add_done_callback(lambda _: socket.changed.set())
            await socket.until(lambda: closing.done() or not socket.connections, outlasts_stop=True)
        finally:
            closing = closing or start_task(events.close())
            await asyncio.sleep(0)  # no further event begins
            await cancel_all(*self._handlers)
            if socket.is_stopping:
                socket.connections.set_send_buffers(_LAST_BUFFER_BYTES)
            await closing
            _log.info("%s has left the group %s", socket, options.queue)

    async def _send(self, event: Any) -> None:
        socket = self._socket
        if not (frames := take_event(socket, event, socket.options.topic or "none")):
            return
        task = asyncio.current_task()
        assert task is not None
        self._handlers.add(task)
        try:
            while not await self._write(frames):
                pass
            socket.sent += 1
        except asyncio.CancelledError:
            socket.refused += 1
            raise
        finally:
            self._handlers.remove(task)

    async def _write(self, frames: MessageParts) -> bool:
        """Wait until ZeroMQ has released a message. Return False if a disconnection may have discarded it."""
        socket = self._socket
        released = socket.loop.create_future()
        last = memoryview(frames[-1])
        watch = weakref.ref(last, lambda _: self._on_released(released))
        async with self._in_turn:
            if self._narrowed != socket.connections:
                socket.connections.set_send_buffers(_BUFFER_BYTES)
                self._narrowed = dict(socket.connections)
            while socket.send_lent(frames[:-1], last):
                await socket.until(lambda: socket.is_writable, outlasts_stop=True)
        del last
        disconnects = self._disconnects
        await released
        del watch
        return disconnects == self._disconnects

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
