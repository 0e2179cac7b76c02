"""Owns the connections of programs that send, and copies their bytes to libzmq through private connections.

libzmq discards a connection's unread bytes if a hang-up or an error arrives while its queue is at the high-water mark.
Over ipc, the program's close is such a hang-up. Over TCP, a closed or vanished program resets the next keep-alive probe
or reply. libzmq also discards the unread messages of a dialled connection with `ZMQ_IMMEDIATE`.

The relay reads every byte that the kernel has accepted, and then gives libzmq a plain end of file, which libzmq reads
last. It parses nothing, so ZMTP and CURVE run between the program and libzmq. It holds one chunk in each direction, so
back-pressure reaches the program.

A closed program's own kernel gives up after some minutes, and discards the bytes that a full bridge has not accepted.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from typing import Final

import zmq

from fdn.bridge.bridge_end import BridgeEnd
from fdn.bridge.connections import BROKEN_PROTOCOL
from fdn.bridge.goodbyes import cork, unsent_bytes
from fdn.bridge.listeners import dial, listen, tune
from fdn.errors import Unreachable
from fdn.scopes.background import TaskSet, start_task
from fdn.system_requests.retry import with_retries
from fdn.transports.endpoint import Endpoint

__all__ = ("ProgramRelay",)

_CHUNK_BYTES: Final = 256 * 1024
_REDIAL_S: Final = 0.1  # as in libzmq
_REFUSED_S: Final = 1.0  # the pause after libzmq has ended a dialled connection, or an accept has failed
_HANDSHAKE_BYTES_MAX: Final = 1024
_HANDSHAKE_S: Final = 1.0  # the age up to which a connection may be the subject of a refusal
# Each connection that waits for the bridge holds memory, also after its program has closed. Further programs wait.
_BACKLOGGED_MAX: Final = 1000


class _Pump:
    """Copies one direction of a connection. A target that fails gets no further bytes, but the source is still read.

    Attributes:
        pending: The bytes that the target has not taken yet.
        copied: The number of bytes read so far.
        has_ended: Whether the source has ended, and the target has all its bytes.
        is_corked: While true, up to one chunk is collected, and written together with the source's end.
    """

    def __init__(
        self, source: socket.socket, target: socket.socket, buffer: memoryview, on_end: Callable[[], None]
    ) -> None:
        self.pending = b""
        self.copied = 0
        self.has_ended = self.is_corked = False
        self._source = source
        self._target = target
        self._buffer = buffer
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._is_paused = self._is_at_end = False
        self._loop.add_reader(source, self._read)

    def pause(self) -> None:
        """Read nothing more from the source."""
        self._is_paused = True
        self._loop.remove_reader(self._source)

    def close(self) -> None:
        self.pause()
        self._loop.remove_writer(self._target)

    def _read(self) -> None:
        try:
            size = self._source.recv_into(self._buffer)
        except BlockingIOError:
            return
        except OSError:  # Linux reports a reset or a timeout only after the last accepted byte
            size = 0
        self.copied += size
        self._is_at_end = not size
        chunk: bytes | memoryview = self._buffer[:size]
        if self.is_corked:
            chunk = self.pending = self.pending + chunk
            if size and len(chunk) < _CHUNK_BYTES:
                return
        self.pending = self._write(chunk)
        if self.pending:
            self._loop.remove_reader(self._source)
            self._loop.add_writer(self._target, self._write_pending)
        elif self._is_at_end:
            self._end()

    def _write(self, chunk: bytes | memoryview) -> bytes:
        """Write as much as the target takes, and return the rest."""
        try:
            return bytes(chunk[self._target.send(chunk, socket.MSG_NOSIGNAL) :])
        except BlockingIOError:
            return bytes(chunk)
        except OSError:
            return b""

    def _write_pending(self) -> None:
        self.pending = self._write(self.pending)
        if not self.pending:
            self._loop.remove_writer(self._target)
            if self._is_at_end:
                self._end()
            elif not self._is_paused:
                self._loop.add_reader(self._source, self._read)

    def _end(self) -> None:
        self.has_ended = True
        self.pause()
        self._on_end()


class _Connection:
    """A program's connection, and its private twin to libzmq. It ends when libzmq ends the twin."""

    def __init__(
        self, outer: socket.socket, inner: socket.socket, buffer: memoryview, on_end: Callable[["_Connection"], None]
    ) -> None:
        self.outer = outer
        self.inner = inner
        self.inbound = _Pump(outer, inner, buffer, lambda: _shut_down_writing(inner))
        self.outbound = _Pump(inner, outer, buffer, lambda: on_end(self))
        self.closed = asyncio.Event()

    @property
    def has_backlog(self) -> bool:
        """Whether libzmq has yet to read bytes that the relay has read."""
        return bool(self.inbound.pending or unsent_bytes(self.inner))

    def close(self) -> None:
        self.inbound.close()
        self.outbound.close()
        self.inner.close()
        self.outer.close()
        self.closed.set()


class ProgramRelay:
    """Listens or dials at the addresses of one bridge socket, in place of `inner`.

    Attributes:
        addresses: The addresses, with the real port after `bind=0`.

    Raises:
        ConfigError: An address cannot be bound.
    """

    def __init__(self, end: BridgeEnd, inner: "zmq.Socket[bytes]", stack: contextlib.AsyncExitStack) -> None:
        self._end = end
        self._inner = inner
        self._loop = end.loop
        self._buffer = memoryview(bytearray(_CHUNK_BYTES))
        self._connections: set[_Connection] = set()
        self._hosts: dict[str, float] = {}  # when each host has last connected, within `_HANDSHAKE_S`
        self._copied = 0  # the bytes of all connections at the last `quiet_s`
        self._heard_at = 0.0
        self._tasks = TaskSet()
        self._listeners = contextlib.ExitStack()
        self._on_written: Callable[[socket.socket], None] | None = None
        stack.callback(self.close)
        name = f"fdn-bridge-{os.urandom(16).hex()}"
        self._inner_path = f"\0{name}"
        inner.set(zmq.IPC_FILTER_PID, os.getpid())  # every user of the machine reaches an abstract address
        inner.set(zmq.BACKLOG, socket.SOMAXCONN)
        inner.bind(f"ipc://@{name}")
        self.addresses = [*map(self._open, end.options.endpoints)]

    def __len__(self) -> int:
        return len(self._connections)

    def quiet_s(self) -> float:
        """Return the seconds since a call has last seen new bytes, or bytes that libzmq has yet to read."""
        now = self._loop.time()
        copied = sum(it.inbound.copied for it in self._connections)
        if copied != self._copied or any(it.has_backlog for it in self._connections):
            self._copied = copied
            self._heard_at = now
        return now - self._heard_at

    def newest_hosts(self) -> str:
        """Return the hosts whose handshake may be running. libzmq sees only the relay's address."""
        return " or ".join(self._hosts)

    def stop_connecting(self) -> None:
        """Close the listeners, and dial no more."""
        for task in self._tasks:
            task.cancel()
        self._listeners.close()

    def hang_up(self) -> None:
        """Send each program an end of file. Its libzmq then closes, and keeps its queue for the next connection."""
        for connection in self._connections:
            _shut_down_writing(connection.outer)

    def disconnect_all(self) -> None:
        """End each connection in both directions."""
        for connection in self._connections:
            with contextlib.suppress(OSError):
                connection.outer.shutdown(socket.SHUT_RDWR)

    def stop_reading(self) -> None:
        """Take no further bytes from the programs."""
        for connection in self._connections:
            connection.inbound.pause()

    def end_input(self) -> None:
        """Take no further bytes from the programs, and end each connection that has no bytes for libzmq."""
        for connection in self._connections:
            if not connection.inbound.pending:
                connection.inbound.pause()
                _shut_down_writing(connection.inner)

    def cork(self, on_written: Callable[[socket.socket], None]) -> None:
        """Hold libzmq's last bytes until it closes. `on_written` then gets a copy of each program's connection."""
        self._on_written = on_written
        for connection in self._connections:
            connection.outbound.is_corked = True
            cork(connection.outer)

    def close(self) -> None:
        self.stop_connecting()
        while self._connections:
            self._connections.pop().close()

    def _open(self, endpoint: Endpoint) -> str:
        if not self._end.options.binds:
            self._tasks.keep(start_task(self._dial(endpoint)))
            return str(endpoint)
        listener, address = listen(endpoint, self._listeners)
        self._listeners.callback(self._loop.remove_reader, listener)
        self._watch(listener)
        return address

    def _watch(self, listener: socket.socket) -> None:
        if listener.fileno() >= 0:
            self._loop.add_reader(listener, self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        count_max = max(_BACKLOGGED_MAX, self._end.options.limit)
        if len(self) >= count_max and sum(it.has_backlog for it in self._connections) >= count_max:
            self._pause(listener, f"{count_max} connections have unread messages")
            return
        try:
            outer, address = listener.accept()
            self._add(outer, address[0] if isinstance(address, tuple) else "localhost")
        except BlockingIOError, ConnectionAbortedError:
            pass
        except OSError as error:
            self._pause(listener, error)

    def _pause(self, listener: socket.socket, reason: object) -> None:
        self._end.warn("further connections wait: %s", reason)
        self._loop.remove_reader(listener)
        self._loop.call_later(_REFUSED_S, self._watch, listener)

    async def _dial(self, endpoint: Endpoint) -> None:
        """Keep one connection to an address. The next one opens when libzmq has read all of the previous one."""

        async def connect() -> _Connection:
            try:
                return self._add(await dial(endpoint), str(endpoint))
            except OSError as error:
                raise Unreachable(f"no program accepts connections at {endpoint}", hint="start it") from error

        while True:
            connection = await with_retries(connect, _REDIAL_S)
            await connection.closed.wait()
            if self._inner.closed:  # the bridge has ended the connection by its stop
                return
            is_refused = not connection.inbound.has_ended
            if is_refused and connection.inbound.copied > _HANDSHAKE_BYTES_MAX and not self._end.options.heartbeat:
                self._end.warn(BROKEN_PROTOCOL, endpoint)
            await asyncio.sleep(_REFUSED_S if is_refused else _REDIAL_S)

    def _add(self, outer: socket.socket, host: str) -> _Connection:
        with contextlib.ExitStack() as stack:
            stack.enter_context(outer)
            inner = stack.enter_context(socket.socket(socket.AF_UNIX))
            outer.setblocking(False)
            inner.setblocking(False)
            tune(outer)
            inner.connect(self._inner_path)
            stack.pop_all()
        now = self._loop.time()
        self._hosts = {it: at for it, at in self._hosts.items() if now - at < _HANDSHAKE_S} | {host: now}
        connection = _Connection(outer, inner, self._buffer, self._on_end)
        self._connections.add(connection)
        return connection

    def _on_end(self, connection: _Connection) -> None:
        self._connections.remove(connection)
        if self._on_written and not connection.inbound.has_ended:
            self._on_written(connection.outer.dup())
        connection.close()
        self._end.changed.set()


def _shut_down_writing(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_WR)
