"""DnsZone DNS on one address, by UDP and TCP. What cannot be understood is counted and dropped."""

import asyncio
import contextlib
import dataclasses
import logging
import struct
from typing import Final

from fdn.errors import Conflict
from fdn.services.catalog import Catalog
from fdn.services.dns.answers import DnsZone, Unintelligible
from fdn.transports.endpoint import Endpoint
from fdn.transports.resolver import addresses_of

__all__ = ("DnsService",)

_log = logging.getLogger(__name__)
_CONNECTIONS_MAX: Final = 128
_IDLE_S: Final = 10.0
_ATTEMPTS: Final = 16  # to find a port that is free for both, where any will do
_LENGTH: Final = struct.Struct("!H")


class DnsService(asyncio.DatagramProtocol):
    """See the module.

    Args:
        catalog: What there is.
        answers: What is said of it.
        loop: Where it runs.

    Attributes:
        address: Where it listens, as HOST:PORT.
        answered: Questions that got an answer, if only that there is none.
        dropped: What was no question, and connections past the limit.
    """

    def __init__(self, catalog: Catalog, answers: DnsZone, loop: asyncio.AbstractEventLoop) -> None:
        self._catalog = catalog
        self._answers = answers
        self._loop = loop
        self._datagrams: asyncio.DatagramTransport | None = None
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self.address = ""
        self.answered = self.dropped = 0

    async def open(self, at: Endpoint) -> None:
        """Listen, on the same port for UDP and TCP.

        Raises:
            Conflict: The port is taken, or the address is none of this machine.
        """
        for attempt in range(_ATTEMPTS):
            try:
                hosts = await addresses_of(at.host)
                self._server = await asyncio.start_server(self._on_connection, hosts, at.port)
                bound = dict(each.getsockname()[:2] for each in self._server.sockets)
                host = next((each for each in hosts if each in bound), next(iter(bound)))
                port = bound[host]
                self._datagrams, _ = await self._loop.create_datagram_endpoint(lambda: self, (host, port))
            except OSError as error:
                await self.close()
                if at.port or attempt == _ATTEMPTS - 1:
                    raise Conflict(
                        f"dns = {str(at)[6:]}: {error.strerror or error}",
                        hint="give it another port; with a + behind it, the next free one is taken",
                    ) from error
            else:
                self.address = str(dataclasses.replace(at, port=port))[6:]
                return

    async def close(self) -> None:
        """Answer no more. Idempotent."""
        if self._datagrams is not None:
            self._datagrams.close()
            self._datagrams = None
        if self._server is not None:
            self._server.close()
            for connection in self._connections:
                connection.cancel()
            await asyncio.gather(*self._connections, return_exceptions=True)
            await self._server.wait_closed()
            self._server = None

    # -- what comes in

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        """One question."""
        answer = self._answer(data, udp=True)
        if answer and self._datagrams is not None:
            self._datagrams.sendto(answer, addr)

    def error_received(self, exc: Exception) -> None:
        """Whoever asked is gone."""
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
                while True:  # several questions may come over one connection, RFC 7766
                    async with asyncio.timeout(_IDLE_S):
                        (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                        answer = self._answer(await reader.readexactly(size), udp=False)
                        if not answer:
                            break
                        writer.write(_LENGTH.pack(len(answer)) + answer)
                        await writer.drain()
        finally:
            self._connections.discard(task)
            writer.close()

    def _answer(self, question: bytes, *, udp: bool) -> bytes:
        self._catalog.refresh()
        try:
            answer = self._answers.answer(question, udp=udp)
        except Unintelligible as error:
            self.dropped += 1
            _log.debug("dropped %d bytes that are no question of DNS: %s", len(question), error)
            return b""
        self.answered += 1
        return answer
