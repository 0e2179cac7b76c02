"""An HTTP listener with a bounded number of connections, shared by the catalog, the dashboard and the gateway."""

import asyncio
import dataclasses
import ipaddress
import logging
import urllib.parse
from collections.abc import Awaitable, Callable
from typing import Any, Final

from aiohttp import web

from fdn.errors import Conflict
from fdn.transports.endpoint import Endpoint
from fdn.transports.resolver import addresses_of

__all__ = ("HttpListener", "is_this_machine")

_protocol_log = logging.getLogger(f"{__name__}.protocol")  # aiohttp logs each malformed request
_protocol_log.setLevel(logging.CRITICAL)
_CONNECTIONS_MAX: Final = 2048
_FIRST_REQUEST_TIMEOUT_S: Final = 10.0  # a connection must send its first request within this time
_LAST_REQUEST_S: Final = 0.05  # the time for the request of a connection that was accepted last


class HttpListener:
    """An aiohttp server that passes each request to `handle`.

    Args:
        setting: The name of the setting that holds the address, for error messages.
        connections_max: The limit on open connections. None takes the default.
        evicts_idle: Whether a new connection above the limit replaces the oldest idle one. `handle` must then send each
            response itself.
        **options: Passed to `web.Server`.

    Attributes:
        address: Where it listens, as http://HOST:PORT.
    """

    def __init__(
        self,
        handle: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        setting: str,
        connections_max: int | None = None,
        *,
        evicts_idle: bool = False,
        **options: Any,
    ) -> None:
        async def on_request(request: web.BaseRequest) -> web.StreamResponse:
            server.silent.discard(request.protocol)
            server.idle.pop(request.protocol, None)
            response = await handle(request)
            if evicts_idle and request.transport is not None:
                server.idle[request.protocol] = None
            return response

        server: _Server = _Server(on_request, access_log=None, logger=_protocol_log, **options)
        server.connections_max = connections_max or _CONNECTIONS_MAX
        self._server = server
        self._runner = web.ServerRunner(server, shutdown_timeout=0.1)
        self._setting = setting
        self.address = ""
        self.is_loopback = False

    async def open(self, at: Endpoint) -> None:
        """Start listening.

        Raises:
            Conflict: The port is taken, or the address does not belong to this machine.
        """
        if self._runner.server is None:
            await self._runner.setup()
        try:
            # asyncio binds each host, and skips a family that the kernel lacks. Port 0 would differ between families.
            wildcards = ("0.0.0.0", "::") if at.port else ("0.0.0.0",)
            hosts: Any = wildcards if at.host == "*" else await addresses_of(at.host)
            await web.TCPSite(self._runner, hosts, at.port).start()
        except OSError as error:
            for site in self._runner.sites:
                await site.stop()
            raise Conflict(
                f"{self._setting} = {str(at)[6:]}: {error.strerror or error}",
                hint="give it another port, or append + to take the next free one",
            ) from error
        self.is_loopback = at.is_loopback
        port = self._runner.addresses[0][1]
        self.address = str(dataclasses.replace(at, port=port)).replace("tcp:", "http:", 1)

    async def stop_accepting(self) -> None:
        """Refuse new connections, and close the idle ones. The connections that were just accepted get a moment."""
        for site in self._runner.sites:
            await site.stop()
        await asyncio.sleep(_LAST_REQUEST_S)
        for handler in [*self._server.idle]:
            handler.close()

    async def close(self) -> None:
        await self._runner.cleanup()


class _Server(web.Server):
    """An aiohttp server that limits its connections, and closes those that never send a request.

    aiohttp itself would wait for the first request for ever.

    Attributes:
        silent: Connections that have not sent a request yet.
        idle: Connections between two requests, the oldest first.
    """

    connections_max: int

    def __init__(self, answer: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], **options: Any) -> None:
        super().__init__(answer, **options)
        self.silent: set[web.RequestHandler] = set()
        self.idle: dict[web.RequestHandler, None] = {}

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        """Forget a closed connection."""
        super().connection_lost(handler, exc)
        self.idle.pop(handler, None)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Evict an idle connection or close the new one if over the limit, and time the first request."""
        super().connection_made(handler, transport)
        self.silent.add(handler)
        full = len(self.connections) > self.connections_max
        if full and self.idle:
            del self.idle[oldest := next(iter(self.idle))]
            oldest.force_close()
            full = False
        self._loop.call_later(0 if full else _FIRST_REQUEST_TIMEOUT_S, self._on_silence, handler)

    def _on_silence(self, handler: web.RequestHandler) -> None:
        if handler in self.silent:
            self.silent.discard(handler)
            handler.force_close()


def is_this_machine(host: str) -> bool:
    """Return whether a `Host` header names localhost or a loopback address."""
    try:
        name = urllib.parse.urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False
