"""A tunnel's connection to a local program: reads, buffered writes, and the ways in which it ends."""

import asyncio
import contextlib
import logging
import select
import socket
import struct
from collections.abc import Callable
from typing import Final

from fdn.bridge.bridge_end import BridgeEnd
from fdn.bridge.goodbyes import POLL_S, cork, unsent_bytes
from fdn.bridge.listeners import limit_silence, tune
from fdn.bridge.tunnels.exchange import GREETING_BYTES, SIGNATURE, Exchange
from fdn.scopes.background import cancel

__all__ = ("ProgramSocket",)

_RESET: Final = struct.pack("ii", 1, 0)  # the SO_LINGER value that makes `close` reset the connection
_NO_SIGNAL: Final = int(socket.MSG_NOSIGNAL)
_LIGHT_BYTES: Final = 64 * 1024  # between two checks of a stop; fewer bytes fill no kernel buffer
_SILENCE_CHECK_S: Final = 5.0
_PAUSE_S: Final = 0.1  # the silence after which a stop ends a connection; a cork lasts twice as long
_NEXT_REQUEST_S: Final = 1.0  # how long a stop waits for an idle requester's next request


class ProgramSocket:
    """One connection. It counts the bytes that `write` gets in the counters of `end`.

    Attributes:
        unwritten: The bytes that the kernel has not taken yet.
        has_ended: Whether the program has sent its last byte.
        was_reset: Whether the program has reset the connection.
        is_flushed: Whether the program has everything up to `write_end`.
        has_hung_up: Whether `wind_down` has sent the end of file.
        on_stop: Called at each check of `wind_down`, and when it has sent the end of file.
        has_remote_bridge: Whether the remote program's bridge learns of a stop, and can end the connection there.
        on_written: Called when waiting bytes, or the end, have been written.
    """

    def __init__(self, end: BridgeEnd, connection: socket.socket) -> None:
        self.exchange = Exchange(end.loop.time)
        self.unwritten = bytearray()
        self.has_ended = self.was_reset = self.is_flushed = self.is_closed = False
        self.has_hung_up = self.has_remote_bridge = False
        self.on_stop: Callable[[], None] = lambda: None
        self.on_written: Callable[[], None] = lambda: None
        self._end = end
        self._socket = connection
        self._is_watched = self._is_ending = self._resets = False
        self._carried_bytes = 0  # of both directions
        self._silence_check: asyncio.TimerHandle | None = None
        with contextlib.suppress(OSError):  # a connection over ipc has no TCP options
            tune(connection)
            self._check_silence()

    def watch(self, on_readable: Callable[[], object]) -> None:
        """Call `on_readable` whenever the program has bytes, until `unwatch` or the program's end."""
        if not (self._is_watched or self.has_ended or self.is_closed):
            self._is_watched = True
            self._end.loop.add_reader(self._socket.fileno(), on_readable)

    def unwatch(self) -> None:
        """Stop reading, so that back-pressure reaches the program."""
        if self._is_watched:
            self._is_watched = False
            self._end.loop.remove_reader(self._socket.fileno())

    def read(self, buffer: memoryview) -> memoryview | None:
        """Return the next bytes as a part of `buffer`, an empty part at the end, or None if no byte waits."""
        try:
            chunk = buffer[: self._socket.recv_into(buffer)]
        except BlockingIOError:
            return None
        except OSError as error:  # Linux reports it only after the last accepted byte
            self._on_error(error)
            chunk = buffer[:0]
        if chunk:
            self._carried_bytes += len(chunk)
            self.exchange.on_bytes(chunk, is_local=True)
        else:
            self.has_ended = True
            self.unwatch()
        return chunk

    def write(self, chunk: bytes | memoryview) -> None:
        """Write bytes, or keep them in `unwritten`. Discard them if the program has left."""
        self._end.received += len(chunk)
        self._carried_bytes += len(chunk)
        self.exchange.on_bytes(chunk, is_local=False)
        if self.unwritten:
            self.unwritten += chunk
        elif (size := self._send(chunk)) < len(chunk):
            self.unwritten += memoryview(chunk)[size:]
            self._end.loop.add_writer(self._socket.fileno(), self._write_waiting)

    def write_end(self, *, is_reset: bool) -> None:
        """Let an end of file follow the last byte. With `is_reset`, `close` resets the connection instead."""
        self._is_ending = True
        self._resets = is_reset
        self._finish()

    def is_abandoned(self) -> bool:
        """Return whether the program has closed this unread connection, after at most a ZMTP greeting."""
        if not self._polls(select.POLLRDHUP):
            return False
        try:
            start = self._socket.recv(GREETING_BYTES + 1, socket.MSG_PEEK)
        except OSError:
            return True
        return start[:1] in (b"", SIGNATURE) and len(start) <= GREETING_BYTES

    async def wind_down(self, replies_until: float, is_busy: Callable[[], object]) -> None:
        """Send an end of file at the next pause. Until the time `replies_until`, skip a pause that risks a loss."""
        now = self._end.loop.time
        carried = carried_at_start = self._carried_bytes
        active_at = begun_at = now()

        def is_risky() -> bool:
            if self.exchange.initiator is False and self.has_remote_bridge:
                return True  # a message may be on its way, until the remote bridge has ended its own program
            # An idle requester's next request could cross the end of file. It sends none while it awaits a reply.
            is_idle = carried == carried_at_start and now() < begun_at + _NEXT_REQUEST_S
            return self.exchange.may_await_reply or (self.exchange.is_local_requester and is_idle)

        while now() < active_at + _PAUSE_S or (is_risky() and now() < replies_until):
            self.on_stop()  # another connection may have made room for this one's backlog
            if self.exchange.is_local_requester:  # it must get its reply and the end together, or it would send again
                cork(self._socket)
            await asyncio.sleep(_PAUSE_S / 4)
            if self.is_closed or self._is_ending or self.has_hung_up:
                return
            # A one-way sender needs no pause. Without a backlog, its ZeroMQ holds no half-written message.
            is_light = self._carried_bytes - carried < _LIGHT_BYTES and not is_busy()
            if self.exchange.is_local_sender and is_light and not self._polls(select.POLLIN):
                break
            if self.exchange.is_local_sender and self.has_remote_bridge and now() >= replies_until:
                # A reset would also lose the kernel's buffers.
                self._end.warn("the stop cuts a sender that does not pause, which may lose the messages of one write")
                break
            if carried != self._carried_bytes or self.unwritten or is_busy():
                carried = self._carried_bytes
                active_at = now()
        if self.exchange.awaits_reply:
            self._end.warn(
                "the stop cuts a request that has no reply yet, so its program must send it again. "
                "For a slow reply, raise --timeout; restart an idle worker that has sent READY"
            )
        elif self.exchange.seems_one_way or self.exchange.may_await_reply:
            self._end.log(logging.INFO, "the stop takes a connection without any reply as one-way")
        self.has_hung_up = True
        self._shut_down_writing()
        self.on_stop()

    def close(self, *, is_broken: bool = False) -> None:
        """Close the connection. Reset a broken one, so that the program does not mistake that for an end of file."""
        if self.is_closed:
            return
        self.is_closed = True
        cancel(self._silence_check)
        self.unwatch()
        self._end.loop.remove_writer(self._socket.fileno())
        self._end.drops.count += len(self.unwritten)
        self.unwritten.clear()
        if is_broken or self._resets:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self._socket.close()

    def _check_silence(self) -> None:
        limit_silence(self._socket)
        self._silence_check = self._end.loop.call_later(_SILENCE_CHECK_S, self._check_silence)

    def _on_error(self, error: OSError) -> None:
        self.was_reset |= not isinstance(error, BrokenPipeError)
        if not isinstance(error, ConnectionError):
            self._end.warn("a connection ends, because its program's machine does not answer: %s", error)

    def _send(self, chunk: bytes | bytearray | memoryview) -> int:
        """Return the number of bytes that were written or discarded."""
        try:
            size = self._socket.send(chunk, _NO_SIGNAL)
        except BlockingIOError:
            return 0
        except OSError as error:
            self._on_error(error)
            if self.has_hung_up:
                self._end.warn("bytes that arrived during the stop are lost")
            else:  # a SUB may leave at any time
                self._end.log(logging.INFO, "the bytes for a closed connection count as dropped")
            self._end.drops.count += len(chunk)
            return len(chunk)
        self._end.sent += size
        return size

    def _write_waiting(self) -> None:
        del self.unwritten[: self._send(self.unwritten)]
        if not self.unwritten:
            self._end.loop.remove_writer(self._socket.fileno())
        self.on_written()
        self._finish()

    def _finish(self) -> None:
        if self.unwritten or self.is_closed or not self._is_ending:
            return
        if not self._resets:
            self._shut_down_writing()
        elif unsent_bytes(self._socket) and not self._polls(select.POLLHUP):  # a reset would discard these bytes
            self._end.loop.call_later(POLL_S, self._finish)
            return
        self.is_flushed = True
        self.on_written()

    def _shut_down_writing(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def _polls(self, event: int) -> bool:
        poll = select.poll()
        poll.register(self._socket, event)
        return bool(poll.poll(0))
