"""Hands durable events to the PULLs of one socket, and tells when a stop can no longer lose each event.

Over TCP, an event is safe in the kernel. When ZeroMQ releases an event, it holds at most a batch of 8 KiB, which a stop
still writes. Two cases need a proof beyond that release:

- Under CURVE, ZeroMQ releases an event when it has encrypted it, and then holds the whole copy.
- libzmq discards the unread bytes of a closed ipc connection. There, an event is safe when the program's libzmq has it.

ZeroMQ does not tell which connection got an event. So an event waits until each connection has been clear once. Only a
connection that was blocked all the time is exempt, so that a stalled PULL does not stop the others.
"""

import asyncio
import collections
import dataclasses
import functools
import itertools
from typing import Final

from fdn.background import done_within, settle
from fdn.bridge.bodies import MessageParts
from fdn.bridge.connections import IoBarrier, SendState
from fdn.bridge.sockets import BridgeSocket
from fdn.values.backoff import Backoff

__all__ = ("BUFFER_BYTES", "EventHandover")

BUFFER_BYTES: Final = 48 * 1024  # of each connection's kernel buffer
_LEAST_BUFFER_BYTES: Final = 1  # Linux grants about 4.6 KB
_PLUG_BYTES: Final = 10 * 1024  # unread; the least buffer never fills that far, so a read cannot go unnoticed
_SHARE: Final = 32  # events of a round, if the socket has several connections
_BACKOFF: Final = Backoff(0.001, 0.05)


@dataclasses.dataclass(slots=True, eq=False)
class _Handed:
    number: int
    frames: MessageParts
    is_watched: bool
    safe: "asyncio.Future[None]"
    sent_in: int = 0  # the round
    disconnects: int = 0  # of the socket, before the event was sent
    suspects: set[int] | None = None  # the connections that may hold it


@dataclasses.dataclass(slots=True)
class _Stall:
    """A connection that is not clear, and has made no progress."""

    state: SendState
    offered: int = 0  # events that the socket has sent since
    blocked_in: int | None = None  # the round after which ZeroMQ's thread has taken no event for it


class EventHandover:
    """The events of one socket that are not safe yet."""

    def __init__(self, socket: BridgeSocket) -> None:
        self._socket = socket
        self.has_ipc = any(it.scheme == "ipc" for it in socket.options.endpoints)
        self._needs_proof = self.has_ipc or bool(socket.options.secret)
        self._barrier = socket.new_barrier() if self._needs_proof else None
        self._numbers = itertools.count()
        self._unsent: collections.deque[_Handed] = collections.deque()
        self._released: list[_Handed] = []
        self._stalls: dict[int, _Stall] = {}  # by descriptor
        self._is_filling = False  # whether a connection is neither clear nor blocked
        self._round = self._disconnects = 0
        self._is_running = False
        self._stirred = asyncio.Event()
        socket.connections.on_disconnect.append(self._on_disconnect)

    def hand(self, frames: MessageParts, *, is_watched: bool) -> "asyncio.Future[None]":
        """Send an event in its turn, until it is safe. Without `is_watched`, it is safe in ZeroMQ's queue."""
        event = _Handed(next(self._numbers), frames, is_watched, self._socket.loop.create_future())
        self._unsent.append(event)
        self._stir()
        return event.safe

    def _stir(self) -> None:
        self._stirred.set()
        if not self._is_running:
            self._is_running = True
            self._socket.spawn(self._run())

    async def _run(self) -> None:
        socket = self._socket
        pause_s = 0.0
        try:
            while self._unsent or self._released:
                self._stirred.clear()
                self._round += 1
                sent = self._send_share()
                if (self._barrier and await self._prove(self._barrier, sent)) or sent:
                    pause_s = 0.0
                    await asyncio.sleep(0)
                    continue
                pause_s = _BACKOFF.after(pause_s)
                if self._unsent and not socket.is_writable:
                    await done_within(pause_s, socket.until(lambda: socket.is_writable, outlasts_stop=True))
                else:
                    await done_within(pause_s, self._stirred.wait())
        finally:
            self._is_running = False

    def _send_share(self) -> int:
        """Queue the next events in ZeroMQ, and return their number."""
        socket = self._socket
        share = len(self._unsent)
        if self._needs_proof and len(socket.connections) > 1:  # a stalled connection holds up each event of its rounds
            share = len(socket.connections) if self._is_filling else _SHARE
        sent = 0
        while self._unsent and sent < share:
            event = self._unsent[0]
            if not event.safe.done():
                on_released = functools.partial(self._on_released, event) if event.is_watched else None
                if socket.send_lent(event.frames, on_released) if on_released else socket.send(event.frames):
                    break
                sent += 1
                event.sent_in = self._round
                event.disconnects = self._disconnects
                if not event.is_watched:
                    settle(event.safe)
            self._unsent.popleft()
        return sent

    def _on_released(self, event: _Handed) -> None:
        if event.safe.done():
            return
        self._socket.connections.catch_up()  # libzmq reports a disconnection before it discards the queue
        if event.disconnects != self._disconnects:
            self._repeat([event])
        elif self._needs_proof:
            self._released.append(event)
            self._stir()
        else:
            settle(event.safe)

    async def _prove(self, barrier: IoBarrier, sent: int) -> bool:
        """Look at the connections twice, and end the events that none of them holds. Return whether any has ended."""
        connections = self._socket.connections
        if sent:
            await barrier.cross()
        released = set(self._released)
        disconnects = self._disconnects
        before = connections.send_states()
        await barrier.cross()
        after = connections.send_states()
        connections.catch_up()
        if disconnects != self._disconnects:  # a descriptor may have changed its connection
            return True
        steady = {descriptor: it for descriptor, it in after.items() if before.get(descriptor) == it}
        clear = {descriptor for descriptor, it in steady.items() if it.is_clear}
        self._note_stalls(steady, sent)
        blocked = {it: stall.blocked_in for it, stall in self._stalls.items() if stall.blocked_in is not None}
        self._is_filling = any(not it.is_clear and descriptor not in blocked for descriptor, it in after.items())
        for event in released:
            if event.suspects is None:
                event.suspects = {it for it in connections if blocked.get(it, event.sent_in) >= event.sent_in}
            event.suspects -= clear
        count = len(self._released)
        for event in self._released:
            if event.suspects == set():
                settle(event.safe)
        self._released = [event for event in self._released if not event.safe.done()]
        return len(self._released) < count

    def _note_stalls(self, steady: dict[int, SendState], sent: int) -> None:
        connections = self._socket.connections
        for descriptor, stall in list(self._stalls.items()):
            if steady.get(descriptor) != stall.state:
                del self._stalls[descriptor]
                connections.set_send_buffer(descriptor, BUFFER_BYTES)
            elif stall.blocked_in is None:
                stall.offered += sent
                if stall.offered >= len(connections):  # ZeroMQ takes turns, so the kernel has refused an event
                    stall.blocked_in = self._round
        for descriptor, state in steady.items():
            is_full = not state.is_clear and (not state.is_ipc or state.position >= _PLUG_BYTES)
            if is_full and len(connections) > 1 and descriptor not in self._stalls:
                self._stalls[descriptor] = _Stall(state)
                connections.set_send_buffer(descriptor, _LEAST_BUFFER_BYTES)

    def _on_disconnect(self, descriptor: int, opened_at: float) -> None:
        self._disconnects += 1
        self._stalls.pop(descriptor, None)
        lost = [it for it in self._released if it.suspects is None or descriptor in it.suspects]
        self._released = [it for it in self._released if it not in lost]
        self._repeat(lost)

    def _repeat(self, events: list[_Handed]) -> None:
        """Send events again, in their first order, because a disconnection may have discarded them."""
        events = [it for it in events if not it.safe.done()]
        for event in events:
            event.suspects = None
        if events:
            self._unsent = collections.deque(sorted([*events, *self._unsent], key=lambda it: it.number))
            self._stir()
