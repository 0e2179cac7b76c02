"""The DNS server on one address, by UDP and TCP. Malformed queries are counted and dropped."""

import asyncio
import contextlib
import dataclasses
import logging
import struct
from collections.abc import Mapping, Sequence
from typing import Final

from fdn.errors import Conflict
from fdn.scopes.background import TaskSet, cancel_all, start_task
from fdn.services.http.catalog import Catalog
from fdn.services.http.dns.zone import DnsZone, Unintelligible, UnresolvedHosts
from fdn.transports.endpoint import Endpoint
from fdn.transports.resolver import addresses_of

__all__ = ("DnsService",)

_log = logging.getLogger(__name__)
_CONNECTIONS_MAX: Final = 128
_LOOKUPS_MAX: Final = 1024  # UDP queries that wait for the system resolver
_LOOKUP_S: Final = 3.0  # below the 5 s that a stub resolver waits
_HOSTS_TRIED_MAX: Final = 4
_IDLE_S: Final = 10.0
_ATTEMPTS: Final = 16  # with port 0: attempts to find a port that is free for both TCP and UDP
# the length prefix of a DNS message over TCP
_LENGTH: Final = struct.Struct("!H")


class DnsService(asyncio.DatagramProtocol):
    """The DNS server of one node, on UDP and TCP.

    Args:
        catalog: The service catalog, which is refreshed before each query.

    Attributes:
        address: Where it listens, as HOST:PORT.
        answered: The number of queries that got a response, negative ones included.
        dropped: The number of malformed queries, and of connections and lookups beyond their limits.
    """

    def __init__(self, catalog: Catalog, zone: DnsZone, loop: asyncio.AbstractEventLoop) -> None:
        self._catalog = catalog
        self._zone = zone
        self._loop = loop
        self._datagrams: asyncio.DatagramTransport | None = None
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self._lookups = TaskSet()
        self.address = ""
        self.answered = self.dropped = 0

    async def open(self, at: Endpoint) -> None:
        """Listen on the same port for UDP and TCP.

        Raises:
            Conflict: The port is taken, or the address does not belong to this machine.
        """
        for attempt in range(_ATTEMPTS):
            try:
                hosts = await addresses_of(at.host)
                self._server = await asyncio.start_server(self._on_connection, hosts, at.port)
                # TCP listens on all addresses of the host. UDP takes the first that was bound, with its port.
                bound = dict(each.getsockname()[:2] for each in self._server.sockets)
                host = next((each for each in hosts if each in bound), next(iter(bound)))
                port = bound[host]
                self._datagrams, _ = await self._loop.create_datagram_endpoint(lambda: self, (host, port))
            except OSError as error:
                await self.close()
                if at.port or attempt == _ATTEMPTS - 1:
                    raise Conflict(
                        f"dns = {str(at)[6:]}: {error.strerror or error}",
                        hint="give it another port, or append + to take the next free one",
                    ) from error
            else:
                # The slice drops "tcp://".
                self.address = str(dataclasses.replace(at, port=port))[6:]
                return

    async def close(self) -> None:
        """Stop listening, and close all connections. Idempotent."""
        if self._datagrams is not None:
            self._datagrams.close()
            self._datagrams = None
        if self._server is not None:
            self._server.close()
            await cancel_all(*self._connections, *self._lookups)
            await self._server.wait_closed()
            self._server = None

    # -- incoming queries

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        """Answer one UDP query, in the background if it needs a host name resolved."""
        try:
            self._send(self._answer(data, udp=True), addr)
        except UnresolvedHosts as needed:
            if len(self._lookups) >= _LOOKUPS_MAX:
                self.dropped += 1
                return
            self._lookups.keep(start_task(self._send_resolved(data, needed.hosts, addr), self._loop))

    async def _send_resolved(self, query: bytes, hosts: Sequence[str], addr: tuple[str, int]) -> None:
        self._send(self._answer(query, udp=True, resolved=await _resolve_one(hosts)), addr)

    def _send(self, answer: bytes, addr: tuple[str, int]) -> None:
        if answer and self._datagrams is not None:
            self._datagrams.sendto(answer, addr)

    def error_received(self, exc: Exception) -> None:
        """Ignore the error: the client is gone."""
        _log.debug("an answer did not arrive: %s", exc)

    async def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if len(self._connections) >= _CONNECTIONS_MAX:
            self.dropped += 1
            writer.close()
            return
        self._connections.add(task)
        try:
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
                while True:  # one connection may carry several queries (RFC 7766)
                    async with asyncio.timeout(_IDLE_S):
                        (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                        query = await reader.readexactly(size)
                        try:
                            answer = self._answer(query, udp=False)
                        except UnresolvedHosts as needed:
                            answer = self._answer(query, udp=False, resolved=await _resolve_one(needed.hosts))
                        if not answer:
                            break
                        writer.write(_LENGTH.pack(len(answer)) + answer)
                        await writer.drain()
        finally:
            self._connections.discard(task)
            writer.close()

    def _answer(self, query: bytes, *, udp: bool, resolved: Mapping[str, Sequence[str]] | None = None) -> bytes:
        """Return the response to a query, or empty bytes if the query is malformed."""
        self._catalog.refresh()
        try:
            answer = self._zone.answer(query, udp=udp, resolved=resolved)
        except Unintelligible as error:
            self.dropped += 1
            _log.debug("dropped %d bytes that are not a DNS query: %s", len(query), error)
            return b""
        self.answered += 1
        return answer


async def _resolve_one(hosts: Sequence[str]) -> dict[str, Sequence[str]]:
    """Return the first of `hosts` that resolves in time with its addresses, or an empty dict."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_LOOKUP_S):
            for host in hosts[:_HOSTS_TRIED_MAX]:
                with contextlib.suppress(OSError):
                    return {host: await addresses_of(host)}
    return {}
