"""Sends durable events to the PULLs of one socket, and detects when each is safe to acknowledge.

An event is *safe* when a stop of the bridge can no longer lose it. Over TCP, that is so once the kernel has it. When
ZeroMQ releases an event's buffer, it holds at most a batch of 8 KiB, which a stop still writes. So the release usually
suffices. Two cases need further proof, from the kernel's send state:

- Under CURVE, ZeroMQ releases an event when it has encrypted it, and then holds the whole encrypted copy.
- libzmq discards the unread bytes of a closed ipc connection. There, an event is safe when the program's libzmq has
  read it.

ZeroMQ does not report which connection got an event. So an event waits until each connection has been *clear* once
(`SendState.is_clear`). Only a connection that was blocked since before the event's send is exempt, so that a stalled
PULL does not stop the others.

The work proceeds in *rounds*: send some events, then check the connections. A watched event moves from `_unsent` into
ZeroMQ's queue, then to `_released` if it needs proof, and is then safe. A disconnection that may have discarded it
returns it to `_unsent`, so a program may get it twice.

Where the socket has several connections, one that is not clear goes through these states:

1. *Stalled*: it is full, and its send state was equal before and after a barrier. It gets an entry in `_stalls`.
2. *Blocked*: its state has stayed the same while the socket sent as many events as it has connections.

Any change of its send state ends the stall.
"""

import asyncio
import collections
import dataclasses
import functools
import itertools
from typing import Final

from fdn.bridge.bodies import MessageParts
from fdn.bridge.connections import IoBarrier, SendState
from fdn.bridge.sockets import BridgeSocket
from fdn.scopes.background import done_within, settle
from fdn.values.backoff import Backoff

__all__ = ("BUFFER_BYTES", "EventHandover")

BUFFER_BYTES: Final = 48 * 1024  # the normal size of each connection's kernel send buffer
_BUFFER_BYTES_MIN: Final = 1  # the send buffer of a stalled connection; Linux grants about 4.6 KB
# unread bytes at which an ipc connection is full; the smallest buffer never fills that far, so no read goes unnoticed
_IPC_FULL_BYTES: Final = 10 * 1024
_ROUND_EVENTS: Final = 32  # the events of one round, if they need proof
_BACKOFF: Final = Backoff(0.001, 0.05)


@dataclasses.dataclass(slots=True, eq=False)
class _PendingEvent:
    """One event from `submit`, with the future that completes when it is safe."""

    number: int
    frames: MessageParts
    is_watched: bool
    safe: "asyncio.Future[None]"
    sent_in: int = 0  # the round in which it was sent
    disconnects: int = 0  # the socket's count of disconnections when it was sent
    suspects: set[int] | None = None  # the connections that may still hold it; None before the first check


@dataclasses.dataclass(slots=True)
class _Stall:
    """A connection that is not clear, and has made no progress."""

    state: SendState
    offered: int = 0  # the events that the socket has sent since the stall began
    blocked_in: int | None = None  # the round after which ZeroMQ's thread has taken no event for this connection


class EventHandover:
    """The events of one socket that are not safe yet."""

    def __init__(self, socket: BridgeSocket) -> None:
        self._socket = socket
        self.has_ipc = any(it.scheme == "ipc" for it in socket.options.endpoints)
        self._needs_proof = self.has_ipc or bool(socket.options.secret)
        self._barrier = socket.new_barrier() if self._needs_proof else None
        self._numbers = itertools.count()
        self._unsent: collections.deque[_PendingEvent] = collections.deque()
        # The events whose buffers ZeroMQ has released, and that wait for `_prove`.
        self._released: list[_PendingEvent] = []
        self._stalls: dict[int, _Stall] = {}  # by descriptor
        self._is_filling = False  # whether a connection is neither clear nor blocked
        self._round = self._disconnects = 0
        self._is_running = False
        self._woken = asyncio.Event()
        socket.connections.on_disconnect.append(self._on_disconnect)

    def submit(self, frames: MessageParts, *, is_watched: bool) -> "asyncio.Future[None]":
        """Queue an event for sending in order, and return a future that completes when the event is safe.

        Without `is_watched`, the event counts as safe as soon as it is in ZeroMQ's queue.
        """
        event = _PendingEvent(next(self._numbers), frames, is_watched, self._socket.loop.create_future())
        self._unsent.append(event)
        self._wake()
        return event.safe

    def has_idle_connection(self) -> bool:
        """Return whether ZeroMQ has taken every event, and a connection is clear."""
        return not self._unsent and any(it.is_clear for it in self._socket.connections.send_states().values())

    def _wake(self) -> None:
        self._woken.set()
        if not self._is_running:
            self._is_running = True
            self._socket.spawn(self._run())

    async def _run(self) -> None:
        socket = self._socket
        backoff_s = 0.0
        try:
            while self._unsent or self._released:
                self._woken.clear()
                self._round += 1
                sent = self._send_round()
                # After progress of either kind, the next round follows at once. Only a socket that needs proof has a
                # barrier.
                if (self._barrier and await self._prove(self._barrier, sent)) or sent:
                    backoff_s = 0.0
                    await asyncio.sleep(0)
                    continue
                backoff_s = _BACKOFF.after(backoff_s)
                if self._unsent and not socket.is_writable:
                    await done_within(backoff_s, socket.until(lambda: socket.is_writable, outlasts_stop=True))
                else:
                    await done_within(backoff_s, self._woken.wait())
        finally:
            self._is_running = False

    def _send_round(self) -> int:
        """Queue the next events in ZeroMQ, and return their number."""
        socket = self._socket
        events_max = len(self._unsent)
        # A stalled connection delays every event of its round, so rounds are small. That holds for a single connection
        # too: ZeroMQ may already use a second one that it has not reported yet.
        if self._needs_proof:
            is_probing = self._is_filling and len(socket.connections) > 1
            events_max = len(socket.connections) if is_probing else _ROUND_EVENTS
        sent = 0
        while self._unsent and sent < events_max:
            event = self._unsent[0]
            # Send only an event that is still awaited. One whose future is done just leaves the queue.
            if not event.safe.done():
                on_released = functools.partial(self._on_released, event) if event.is_watched else None
                # Both methods return 0 on success, and an errno otherwise. A failed event stays queued for the next
                # round.
                if socket.send_zero_copy(event.frames, on_released) if on_released else socket.send(event.frames):
                    break
                sent += 1
                event.sent_in = self._round
                event.disconnects = self._disconnects
                if not event.is_watched:
                    settle(event.safe)
            self._unsent.popleft()
        return sent

    def _on_released(self, event: _PendingEvent) -> None:
        """Handle ZeroMQ's release of an event's buffer: it was written, encrypted, or discarded with a connection."""
        if event.safe.done():
            return
        self._socket.connections.catch_up()  # libzmq reports a disconnection before it discards the queue
        # A connection has ended since the send, so the release may mean that the event was discarded.
        if event.disconnects != self._disconnects:
            self._resend([event])
        elif self._needs_proof:
            self._released.append(event)
            self._wake()
        else:
            settle(event.safe)

    async def _prove(self, barrier: IoBarrier, sent: int) -> bool:
        """Complete the released events that no connection may still hold. Return whether the state has advanced.

        A connection's state counts only if it is equal before and after a barrier of ZeroMQ's I/O thread.
        """
        connections = self._socket.connections
        if sent:
            await barrier.cross()
        # Only the events released by now are judged by the states that are read below.
        released = set(self._released)
        disconnects = self._disconnects
        before = connections.send_states()
        await barrier.cross()
        after = connections.send_states()
        connections.catch_up()
        if disconnects != self._disconnects:  # a descriptor may now belong to another connection
            return True
        steady = {descriptor: it for descriptor, it in after.items() if before.get(descriptor) == it}
        clear = {descriptor for descriptor, it in steady.items() if it.is_clear}
        self._note_stalls(steady, sent)
        blocked = {it: stall.blocked_in for it, stall in self._stalls.items() if stall.blocked_in is not None}
        self._is_filling = any(not it.is_clear and descriptor not in blocked for descriptor, it in after.items())
        for event in released:
            if event.suspects is None:
                # Every connection may hold the event, except those that were blocked before the round of its send.
                event.suspects = {it for it in connections if blocked.get(it, event.sent_in) >= event.sent_in}
            event.suspects -= clear
        count = len(self._released)
        for event in self._released:
            # None means not checked yet, so `not event.suspects` would be wrong.
            if event.suspects == set():
                settle(event.safe)
        self._released = [event for event in self._released if not event.safe.done()]
        return len(self._released) < count

    def _note_stalls(self, steady: dict[int, SendState], sent: int) -> None:
        """Update the stalled connections.

        A newly full connection gets the smallest send buffer, and one that makes progress gets the normal buffer back.
        """
        connections = self._socket.connections
        for descriptor, stall in list(self._stalls.items()):
            if steady.get(descriptor) != stall.state:
                del self._stalls[descriptor]
                connections.set_send_buffer(descriptor, BUFFER_BYTES)
            elif stall.blocked_in is None:
                stall.offered += sent
                # ZeroMQ sends round-robin, so the kernel has refused an event for this connection
                if stall.offered >= len(connections):
                    stall.blocked_in = self._round
        for descriptor, state in steady.items():
            is_full = not state.is_clear and (not state.is_ipc or state.position >= _IPC_FULL_BYTES)
            if is_full and len(connections) > 1 and descriptor not in self._stalls:
                self._stalls[descriptor] = _Stall(state)
                connections.set_send_buffer(descriptor, _BUFFER_BYTES_MIN)

    def _on_disconnect(self, descriptor: int, opened_at: float) -> None:
        self._disconnects += 1
        self._stalls.pop(descriptor, None)
        lost = [it for it in self._released if it.suspects is None or descriptor in it.suspects]
        self._released = [it for it in self._released if it not in lost]
        self._resend(lost)

    def _resend(self, events: list[_PendingEvent]) -> None:
        """Send events again, in their original order, because a disconnection may have discarded them."""
        events = [it for it in events if not it.safe.done()]
        for event in events:
            event.suspects = None
        if events:
            self._unsent = collections.deque(sorted([*events, *self._unsent], key=lambda it: it.number))
            self._wake()
