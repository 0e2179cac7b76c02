"""A tunnel forwards the bytes of each TCP or ipc connection unparsed, through one streaming call to a service.

The *calling end* listens for connections. The *serving end* offers the service, and dials its program for each call.

The serving end first sends an empty item, which confirms that it has reached its program. The calling end reads its
connection only then, so it can try another instance without loss. A later empty item is the program's end of file. Each
call has its own window, so a slow connection holds back only its own sender.
"""

import asyncio
import contextlib
import errno
import logging
import os
import socket
import struct
from collections.abc import AsyncIterator, Iterator
from typing import Final

from fdn.bridge.bridge_end import UNSERVED_S, BridgeEnd, is_taken, unusable
from fdn.bridge.options import BridgeOptions
from fdn.client.client import Client
from fdn.errors import BadRequest, DeadlineExceeded, Error, NotFound, Unreachable, is_outage
from fdn.scopes.background import cancel_all, start_task
from fdn.system_requests.retry import with_retries
from fdn.transports.endpoint import Endpoint
from fdn.values.backoff import Backoff
from fdn.values.durations import NO_LIMIT_S

__all__ = ("Tunnel",)

_log = logging.getLogger(__name__)
# The empty item: first the serving end's confirmation, later an end of file.
_MARK: Final = b""
_CHUNK_BYTES: Final = 256 * 1024
_IN_FLIGHT_BYTES_MAX: Final = 8 * 1024 * 1024  # more than the windows of all hops
_DIAL_S: Final = 1.0  # the timeout for one address of the program
_OPEN_S: Final = 5.0  # the timeout for one instance of the service, with all its addresses
_PAUSE_S: Final = 0.1
_BACKOFF: Final = Backoff(0.02, 0.5)
_RESET: Final = struct.pack("ii", 1, 0)  # the SO_LINGER value that makes `close` reset the connection
_TCP_OPTIONS: Final = {socket.TCP_NODELAY: 1, socket.TCP_KEEPIDLE: 5, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 3}


class Tunnel(BridgeEnd):
    """The calling or the serving end of a tunnel. `stack` closes it.

    Raises:
        ConfigError: An address cannot be bound.
    """

    def __init__(self, options: BridgeOptions, stack: contextlib.AsyncExitStack) -> None:
        super().__init__(options)
        self._listeners: list[socket.socket] = []
        self._open: dict[socket.socket, int] = {}  # the bytes that each connection has sent into the cluster
        # The address at which the last dial began. It rotates, to spread connections over the addresses.
        self._address_index = 0
        self._is_reachable = True
        stack.callback(self.drops.flush)
        for endpoint in options.endpoints:
            self.addresses.append(self._listen(endpoint, stack) if options.binds else str(endpoint))

    async def run(self, client: Client) -> None:
        """Carry connections until the bridge stops."""
        if self.options.binds:
            # The condition is always true, so only the bridge's stop ends `run_while`.
            await asyncio.gather(*(self.run_while(self._accept(it, client), lambda: True) for it in self._listeners))
            for listener in self._listeners:
                listener.close()
            await self._end_connections()
        else:
            await self.run_until_stopped(lambda: self._offer(client))

    async def _end_connections(self) -> None:
        """Wait for a pause in the traffic, send each program an end of file, and wait until the programs close."""
        received = None
        while self._open and received != self.received:
            received = self.received
            await asyncio.sleep(_PAUSE_S)
        for connection in self._open:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_WR)
        await self.until(lambda: not self._open, outlasts_stop=True)

    # -- the calling end

    def _listen(self, endpoint: Endpoint, stack: contextlib.AsyncExitStack) -> str:
        try:
            if endpoint.scheme == "ipc":
                listener = stack.enter_context(socket.socket(socket.AF_UNIX))
                if is_taken(endpoint.host):
                    raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
                _unlink(endpoint.host)
                listener.bind(_unix_path(endpoint))
                stack.callback(_unlink, endpoint.host)
                listener.listen(socket.SOMAXCONN)
            else:
                family = socket.AF_INET6 if endpoint.is_ipv6 else socket.AF_INET
                # ZeroMQ's `*` for all interfaces is the empty host in Python.
                place = endpoint.host.replace("*", ""), endpoint.port
                listener = stack.enter_context(socket.create_server(place, family=family, backlog=socket.SOMAXCONN))
                endpoint = Endpoint("tcp", *listener.getsockname()[:2])
        except OSError as error:
            raise unusable(endpoint, error.strerror or str(error)) from None
        listener.setblocking(False)
        self._listeners.append(listener)
        return str(endpoint)

    async def _accept(self, listener: socket.socket, client: Client) -> None:
        while True:
            try:
                connection, _ = await self.loop.sock_accept(listener)
            except OSError as error:
                self.warn("a connection cannot be accepted: %s", error)
                await asyncio.sleep(_PAUSE_S)
                continue
            self.spawn(self._call(connection, client))
            await asyncio.sleep(0)  # lets the new task register its connection in `_open`
            if len(self._open) >= self.options.limit:
                self.warn("further connections wait, because limit=%d are open", self.options.limit)
                await self.until(lambda: len(self._open) < self.options.limit)

    async def _call(self, connection: socket.socket, client: Client) -> None:
        """Carry one accepted connection through a streaming call. Retry until a serving end has confirmed it."""
        name = self.options.name
        begun_at = self.loop.time()
        is_open = False

        async def attempt() -> None:
            nonlocal is_open
            opened = asyncio.Event()

            async def chunks() -> AsyncIterator[bytes]:
                await opened.wait()
                async for chunk in self._read(connection):
                    yield chunk

            async with contextlib.aclosing(client.stream(name, items=chunks(), timeout=NO_LIMIT_S)) as replies:
                try:
                    async with asyncio.timeout(_OPEN_S):
                        first = await anext(replies, None)
                except TimeoutError:
                    raise DeadlineExceeded(f"{name} does not answer", hint="see whether its bridge is frozen") from None
                if first != _MARK:
                    raise BadRequest(
                        f"{name} is not a tunnel", hint=f"offer it with --tunnel 'serve={name} connect=ADDRESS'"
                    )
                is_open = True
                opened.set()
                await self._write(connection, replies)

        def is_retryable(error: Error) -> bool:
            if is_open or self.is_stopping or not (isinstance(error, NotFound) or is_outage(error)):
                return False
            if self.loop.time() - begun_at >= UNSERVED_S:
                self.warn("connections wait for %s: %s", name, error)
            return True

        try:
            with self._carrying(connection):
                await with_retries(attempt, _BACKOFF, when=is_retryable, limit_s=self.options.timeout or client.timeout)
        except Error as error:
            if is_open:
                self.warn("a connection to %s has broken, and may have lost messages: %s", name, error)
            else:
                self.warn("a connection to %s is closed: %s", name, error)

    # -- the serving end

    async def _offer(self, client: Client) -> None:
        """Offer the name until the program refuses a connection. Other instances then get the next connections."""
        if not self._is_reachable:
            # Probe until the program accepts a connection, or the bridge stops.
            await self.run_while(with_retries(self._probe, _PAUSE_S), lambda: True)
        if self.is_stopping:
            return
        async with await client.serve(self.options.name, self._serve, concurrency=self.options.limit) as service:
            _log.info("%s offers %s", self, self.options.name)
            # A failed dial clears `_is_reachable`. The offer still lasts while connections are open.
            await self.run_while(service.wait(), lambda: self._is_reachable or self._open)
            if self.is_stopping:
                await self._end_connections()
                await client.ping()  # a withdrawal would overtake the ends of the calls
        _log.info("%s has withdrawn %s", self, self.options.name)

    async def _serve(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Handle one streaming call: dial the program, and carry bytes in both directions."""
        if self.is_stopping:
            raise Unreachable("the serving bridge stops", hint="connect again")
        try:
            connection = await self._dial()
        except Unreachable as error:
            self.warn("%s", error.message)
            self._is_reachable = False
            self.changed.set()
            raise
        self._is_reachable = True
        with self._carrying(connection):
            writing = start_task(self._write(connection, chunks))
            try:
                yield _MARK
                async for chunk in self._read(connection):
                    yield chunk
                await writing
            finally:
                await cancel_all(writing)

    async def _probe(self) -> None:
        with await self._dial():
            self._is_reachable = True

    async def _dial(self) -> socket.socket:
        """Connect to the next address of the program that accepts."""
        endpoints = self.options.endpoints
        self._address_index = (self._address_index + 1) % len(endpoints)
        cause = ""
        for endpoint in (*endpoints[self._address_index :], *endpoints[: self._address_index]):
            try:
                async with asyncio.timeout(_DIAL_S):
                    return await self._connect(endpoint)
            except OSError as error:
                cause = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error) or "no answer"
        raise Unreachable(f"no program accepts connections at {self.address}: {cause}", hint="start the program")

    async def _connect(self, endpoint: Endpoint) -> socket.socket:
        is_unix = endpoint.scheme == "ipc"
        family = socket.AF_UNIX if is_unix else socket.AF_INET6 if endpoint.is_ipv6 else socket.AF_INET
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(socket.socket(family))
            connection.setblocking(False)
            await self.loop.sock_connect(
                connection, _unix_path(endpoint) if is_unix else (endpoint.host, endpoint.port)
            )
            stack.pop_all()
        return connection

    # -- both ends

    @contextlib.contextmanager
    def _carrying(self, connection: socket.socket) -> Iterator[None]:
        """Own a connection, and close it after the block.

        After an error, reset the connection, so that the program does not mistake the failure for an end of file.
        """
        self._open[connection] = 0
        try:
            if connection.family != socket.AF_UNIX:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                for option, value in _TCP_OPTIONS.items():
                    connection.setsockopt(socket.IPPROTO_TCP, option, value)
            yield
        except BaseException:
            # The last bytes that were counted as sent may not have arrived, so they count as unknown.
            in_flight = min(self._open[connection], _IN_FLIGHT_BYTES_MAX)
            self.sent -= in_flight
            self.unknown += in_flight
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            raise
        finally:
            # Otherwise a cancelled wait would unregister the descriptor later, when another socket may have reused it.
            self.loop.remove_reader(connection)
            self.loop.remove_writer(connection)
            connection.close()
            del self._open[connection]
            self.changed.set()

    async def _read(self, connection: socket.socket) -> AsyncIterator[bytes]:
        """Yield the program's bytes, and then the mark for its end of file."""
        with contextlib.suppress(OSError):  # a reset follows the last byte, as an end of file does
            # A chunk counts as unknown during the `yield`, and stays so if the consumer never resumes this generator.
            while chunk := await self.loop.sock_recv(connection, _CHUNK_BYTES):
                self.received += len(chunk)
                self.unknown += len(chunk)
                yield chunk
                self.unknown -= len(chunk)
                self.sent += len(chunk)
                self._open[connection] += len(chunk)
        yield _MARK

    async def _write(self, connection: socket.socket, chunks: AsyncIterator[bytes]) -> None:
        """Write the remote program's bytes to the local program.

        If the local program has left, discard the bytes until the remote program leaves. A chunk counts as unknown
        while it is written, and stays so if the write is cancelled. An empty chunk is the end of file.
        """
        async for chunk in chunks:
            if not isinstance(chunk, bytes):
                raise BadRequest(f"a tunnel carries bytes, and got {type(chunk).__name__}", hint="stream bytes")
            self.received += len(chunk)
            self.unknown += len(chunk)
            try:
                if chunk:
                    await self.loop.sock_sendall(connection, chunk)
                else:
                    connection.shutdown(socket.SHUT_WR)
                self.sent += len(chunk)
            except OSError:
                self.drops.count += len(chunk)
                if chunk:
                    self.warn("a program has left before it got all bytes of its peer")
            self.unknown -= len(chunk)


def _unix_path(endpoint: Endpoint) -> str:
    """Return the path as the kernel takes it. For ZeroMQ, `@` begins a name in the abstract namespace."""
    return "\0" + endpoint.host[1:] if endpoint.host.startswith("@") else endpoint.host


def _unlink(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
