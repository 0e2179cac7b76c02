"""One end of a tunnelled connection. It keeps each byte until the remote program has it, so that a new leg can resume.

A sender keeps at most `_WINDOW_BYTES`. That also bounds the receiver's buffer, so the receiver always reads its leg.
The window of a stopping sender is larger, so that the remote bridge takes over its program's backlog.
A stalled program therefore delays neither the acknowledgements of the other direction nor the heartbeats.
A vanished machine resets its connection after about 20 s, or after minutes behind a backlog that it had left unread.
"""

import asyncio
import collections
import logging
from collections.abc import AsyncIterable, AsyncIterator, Callable
from typing import Final

from fdn.bridge.bridge_end import STOPPING
from fdn.bridge.tunnels.messages import MARK, Ack, Greeting, Item, Location, Reset, decode
from fdn.bridge.tunnels.program_socket import ProgramSocket
from fdn.bridge.tunnels.tunnel_end import TunnelEnd
from fdn.errors import BadRequest

__all__ = ("TunnelConnection", "TunnelLeg")

_WINDOW_BYTES: Final = 4 * 1024 * 1024
_STOP_WINDOW_BYTES: Final = 16 * 1024 * 1024
_LAST_WINDOW_BYTES: Final = 32 * 1024 * 1024  # after the end of file; the rest takes the kernel's buffers
_BACKLOG_BYTES_MAX: Final = 256 * 1024 * 1024  # of all connections of one end; a sender hands over half of it
_ACK_BYTES: Final = _WINDOW_BYTES // 4
# Each chunk costs three processes a wake-up. So a stream's next bytes gather in the kernel for a moment.
_GATHER_S: Final = 0.001
_BURST_BYTES: Final = 4096  # a smaller chunk shows a light feed, which keeps its latency
_STREAM_BYTES: Final = 1024 * 1024  # without any bytes from the remote program, after which a connection is a stream


class TunnelLeg:
    """One streaming call of a connection.

    Attributes:
        route: The locations of the local and the remote end when the call began.
        unsent: The items that wait for the call.
        wake: Set when `unsent` or the connection has changed.
        over: Done when the connection has left this leg.
        is_withdrawn: Whether the call has failed because the remote end has left its node, or lost its permission.
    """

    def __init__(self, route: tuple[Location, ...]) -> None:
        self.route = route
        self.is_withdrawn = False
        self.unsent = collections.deque[Item]()
        self.wake = asyncio.Event()
        self.over: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def put(self, item: Item) -> None:
        self.unsent.append(item)
        self.wake.set()


class TunnelConnection:
    """The positions and kept bytes of one connection.

    Attributes:
        token: The secret that a resumption needs.
        leg: The present leg, or None.
        leg_number: The number of the newest leg.
        position: The position up to which the remote bytes have arrived.
        closed: Done after `close`.
        last_writes: The task that writes a complete backlog after `close`, or None.
        on_greeting: Gets each heartbeat of the remote end.
    """

    def __init__(self, end: TunnelEnd, program: ProgramSocket, token: bytes) -> None:
        self.program = program
        self.token = token
        self.leg: TunnelLeg | None = None
        self.leg_number = 0
        self.position = 0
        self.closed: asyncio.Future[None] = end.loop.create_future()
        self.last_writes: asyncio.Task[None] | None = None
        self.on_greeting: Callable[[Greeting], None] = lambda _: None
        self._end = end
        self._kept = collections.deque[bytes]()  # from `_kept_from` to `_read_bytes`
        self._kept_from = self._read_bytes = 0
        self._read_at_reply = 0  # `_read_bytes` when the remote program last sent bytes
        self._confirmed = 0  # the position in the last received `Ack`
        self._acknowledged = 0  # the position in the last sent `Ack`
        self._has_remote_end = self._is_remote_reset = False
        program.on_written = self._on_written
        program.on_stop = self._wake
        program.has_remote_bridge = True
        end.add(program, self.is_busy)

    @property
    def is_finished(self) -> bool:
        """Whether each program has all the bytes that it can get."""
        program = self.program
        if self._confirmed > self._read_bytes:
            return program.is_flushed or program.was_reset
        return program.is_flushed and self._is_remote_reset

    def is_busy(self) -> bool:
        """Return whether bytes wait for a leg, or for the window."""
        return self.leg is None or not self._has_window()

    def attach(self, leg: TunnelLeg, position: int = 0) -> None:
        """Go on with a new leg. The remote end has the bytes up to `position`."""
        if not self._confirmed <= position <= self._read_bytes + self.program.has_ended:
            raise BadRequest(f"a connection cannot resume at byte {position}", hint="connect again")
        self.detach(self.leg)
        self.leg = leg
        start = self._kept_from
        for chunk in self._kept:
            if start + len(chunk) > position:
                leg.put(chunk[max(0, position - start) :])
            start += len(chunk)
        if self.program.has_ended and position <= self._read_bytes:
            leg.put(self._last_item())
        self._acknowledged = 0  # the last `Ack` may be lost
        self.acknowledge()

    def detach(self, leg: TunnelLeg | None) -> None:
        """Leave a leg, if it is the present one. Its late items are ignored."""
        if leg is not None and leg is self.leg:
            self.leg = None
            leg.wake.set()
            leg.over.set_result(None)

    async def items(self, leg: TunnelLeg) -> AsyncIterator[Item]:
        """Yield the items for the remote end, until the connection finishes or leaves the leg."""
        while self.leg is leg:
            if leg.unsent:
                yield (item := leg.unsent.popleft())
                if type(item) is bytes and len(item) == len(self._end.buffer):  # further bytes probably wait
                    self._read()
                elif type(item) is bytes and not leg.unsent and self._is_streaming(item):
                    self.program.unwatch()
                    await asyncio.sleep(_GATHER_S)
            elif self.is_finished:
                return
            else:
                if self._has_window():
                    self.program.watch(self._read)
                leg.wake.clear()
                await leg.wake.wait()

    async def receive(self, leg: TunnelLeg, items: AsyncIterable[object]) -> None:
        """Pass the items of a leg to the program, or raise `BadRequest` for an item against the protocol."""
        program = self.program
        async for item in items:
            if self.leg is not leg:
                return
            if not isinstance(item, bytes):
                self._on_message(decode(item), leg)
            elif item == MARK:
                self._on_remote_end(is_reset=False)
            elif len(program.unwritten) > _LAST_WINDOW_BYTES + _WINDOW_BYTES:
                raise BadRequest("the remote end has exceeded its window", hint="wait for its acknowledgements")
            elif len(program.unwritten) > 2 * _WINDOW_BYTES and self._held_bytes() > _BACKLOG_BYTES_MAX:
                message = f"the backlogs of slow programs exceed {_BACKLOG_BYTES_MAX >> 20} MiB"
                raise BadRequest(message, hint="stop one sender's bridge at a time")
            else:
                self.position += len(item)
                self._read_at_reply = self._read_bytes
                program.write(item)
                self.acknowledge(_ACK_BYTES)

    def acknowledge(self, bytes_min: int = 1) -> None:
        """Send an `Ack` if the program has got at least `bytes_min` further bytes."""
        position = self.position - len(self.program.unwritten) - (self._has_remote_end and not self.program.is_flushed)
        if position - self._acknowledged >= bytes_min and self.leg is not None:
            self._acknowledged = position
            self.leg.put(Ack(position))

    def close(self, reason: object) -> None:
        """Close the connection. If a program may lack bytes, reset the connection, and log `reason`."""
        if self.closed.done():
            return
        end = self._end
        program = self.program
        unconfirmed = max(0, self._read_bytes - self._confirmed)
        is_whole = self.is_finished or (program.is_flushed and program.has_ended and not unconfirmed)
        if is_whole:
            end.drops.count += unconfirmed  # the remote program has reset its connection
        else:
            end.unknown += unconfirmed
        self.detach(self.leg)
        self._kept.clear()
        self.closed.set_result(None)
        has_all_messages = self._has_remote_end and not self._is_remote_reset and program.exchange.is_local_receiver
        if has_all_messages and not (is_whole or program.has_ended or end.is_stopping):
            end.log(logging.INFO, "a connection goes on writing its backlog, although %s", reason)
            self.last_writes = end.in_background(self._write_backlog())
        else:
            self._close_program(None if is_whole else reason)

    async def _write_backlog(self) -> None:
        """Wait until the program has read up to the end of file, and has closed its connection."""
        program = self.program
        has_ended = asyncio.Event()

        def discard() -> None:
            program.read(self._end.buffer)
            if program.has_ended:
                has_ended.set()

        program.unwatch()
        program.watch(discard)
        try:
            if not program.has_ended:
                await has_ended.wait()
        finally:
            self._close_program(None if program.has_ended else STOPPING)

    def _close_program(self, break_reason: object) -> None:
        program = self.program
        # A reset would discard the last bytes of a direction that is complete, or a receiver's backlog in the kernel.
        has_backlog = self._end.is_stopping and program.exchange.is_local_receiver
        program.close(is_broken=not (has_backlog or (program.is_flushed and program.has_ended)))
        self._end.remove(program)
        if break_reason is not None:
            self._end.warn_of_break(break_reason)

    def _has_window(self) -> bool:
        window = _WINDOW_BYTES
        if self._end.is_stopping and self.program.exchange.is_local_sender and self._may_hand_over():
            window = _LAST_WINDOW_BYTES if self.program.has_hung_up else _STOP_WINDOW_BYTES
        return self._read_bytes - self._confirmed < window

    def _may_hand_over(self) -> bool:
        return self._held_bytes() < _BACKLOG_BYTES_MAX // 2

    def _held_bytes(self) -> int:
        """Return the unconfirmed and the unwritten bytes of all connections of this end."""
        end = self._end
        return end.received - end.sent - end.drops.count - end.unknown

    def _is_streaming(self, chunk: bytes) -> bool:
        return len(chunk) >= _BURST_BYTES and self._read_bytes - self._read_at_reply > _STREAM_BYTES

    def _last_item(self) -> Item:
        return Reset() if self.program.was_reset else MARK

    def _read(self) -> None:
        leg = self.leg
        if leg is None or leg.unsent or self.program.has_ended or not self._has_window():
            self.program.unwatch()
        elif view := self.program.read(self._end.buffer):
            chunk = bytes(view)
            self._end.received += len(chunk)
            self._read_bytes += len(chunk)
            self._kept.append(chunk)
            leg.put(chunk)
        elif view is not None:
            self.acknowledge()
            leg.put(self._last_item())

    def _on_message(self, message: Item, leg: TunnelLeg) -> None:
        if isinstance(message, Greeting):
            self.on_greeting(message)
        elif isinstance(message, Reset):
            self._on_remote_end(is_reset=True)
        elif isinstance(message, Ack) and message.position <= self._read_bytes + self.program.has_ended:
            self._confirm(max(message.position, self._confirmed))
            leg.wake.set()
        else:
            raise BadRequest("the remote end has broken the tunnel's protocol", hint="connect again")

    def _on_remote_end(self, *, is_reset: bool) -> None:
        self.position += 1
        self._has_remote_end = True
        self._is_remote_reset = is_reset
        self.program.write_end(is_reset=is_reset)

    def _confirm(self, position: int) -> None:
        self._end.sent += min(position, self._read_bytes) - min(self._confirmed, self._read_bytes)
        self._confirmed = position
        while self._kept and self._kept_from + len(self._kept[0]) <= position:
            self._kept_from += len(self._kept.popleft())

    def _on_written(self) -> None:
        self.acknowledge(1 if self.program.is_flushed else _ACK_BYTES)
        if self.program.is_flushed:
            self._wake()

    def _wake(self) -> None:
        if self.leg is not None:
            self.leg.wake.set()
