"""The HTTP client of discovery sources: bounded responses, streams of JSON lines, and errors with a remedy."""

import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp.abc import AbstractResolver, ResolveResult

from fdn.discovery.strategy import LookFailed
from fdn.errors import ConfigError
from fdn.transports.resolver import addresses_of
from fdn.values.text import unquote
from fdn.values.text_files import read_text

__all__ = ("DiscoveryHttpClient", "HttpResponse", "decoded", "read_secret")

_CONNECT_S: Final = 4.0
_RESPONSE_TIMEOUT_S: Final = 15.0
_BYTES_MAX: Final = 16 * 1024 * 1024
_LINE_BYTES_MAX: Final = 2 * 1024 * 1024
_SHOWN_MAX: Final = 200


class HttpResponse:
    """One HTTP response.

    Attributes:
        headers: The headers, with case-insensitive names.
        body: The whole body; empty if it is streamed.
    """

    def __init__(self, status: int, headers: Mapping[str, str], body: bytes = b"") -> None:
        self.status = status
        self.headers = headers
        self.body = body

    def __str__(self) -> str:
        text = " ".join(self.body[:_SHOWN_MAX].decode(errors="replace").split())
        return f"{self.status} {text}".strip()


class DiscoveryHttpClient:
    """An HTTP client for one server. It connects at the first request.

    Args:
        base: The server's URL, http:// or https://, without a trailing slash.
        ca: A file of CA certificates to verify the server with; if empty, the system's are used.
    """

    def __init__(self, base: str, ca: str = "") -> None:
        self.base = base
        self._ca = ca
        self._session: aiohttp.ClientSession | None = None

    async def request(
        self,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        put: bytes | None = None,
        timeout_s: float = _RESPONSE_TIMEOUT_S,
    ) -> HttpResponse:
        """Send a request, and return the whole response. It is a POST with `body`, a PUT with `put`, or else a GET.

        Raises:
            LookFailed: The request failed or timed out, or the response is too large.
        """
        method = "GET" if body is put is None else "PUT" if body is None else "POST"
        # The arguments are `total` and `connect`.
        limits = aiohttp.ClientTimeout(timeout_s, _CONNECT_S)
        async with self._open_response(method, path, query, headers, put if body is None else body, limits) as response:
            # `read` may return fewer bytes than requested. One byte beyond the limit shows that the body is too large.
            content = await response.content.read(_BYTES_MAX + 1)
            while len(content) <= _BYTES_MAX and (more := await response.content.read(_BYTES_MAX)):
                content += more
            if len(content) > _BYTES_MAX:
                raise LookFailed(f"{self.base} answers with more than {_BYTES_MAX} bytes")
            return HttpResponse(response.status, response.headers, content)

    @contextlib.asynccontextmanager
    async def stream(
        self,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        silence_s: float,
    ) -> AsyncIterator[tuple[HttpResponse, AsyncIterator[bytes]]]:
        """Send a request, and yield the response with an iterator of its lines. An error response has its body read.

        Args:
            body: The body of a POST; None for a GET.
            silence_s: Seconds without a line after which the connection counts as dead.

        Raises:
            LookFailed: The request failed, or the stream broke off.
        """
        # The arguments are `total`, `connect` and `sock_read`.
        limits = aiohttp.ClientTimeout(None, _CONNECT_S, silence_s)
        async with self._open_response(
            "GET" if body is None else "POST", path, query, headers, body, limits
        ) as response:
            content = b"" if response.ok else await response.content.read(_LINE_BYTES_MAX)
            yield HttpResponse(response.status, response.headers, content), _lines(response.content, self.base)

    async def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    @contextlib.asynccontextmanager
    async def _open_response(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None,
        headers: Mapping[str, str] | None,
        body: bytes | None,
        limits: aiohttp.ClientTimeout,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(resolver=_HttpResolver(), ssl=self._ssl_context())
            )
        with _translate_errors(self.base):
            async with self._session.request(
                method,
                self.base + path,
                params=query,
                headers=headers,
                data=body,
                timeout=limits,
                allow_redirects=False,
            ) as response:
                try:
                    yield response
                finally:  # abort, because a TLS shutdown waits for the server, and could outlast the node's loop
                    if response.connection is not None and response.connection.transport is not None:
                        response.connection.transport.abort()

    def _ssl_context(self) -> ssl.SSLContext | bool:
        if not self.base.startswith("https:"):
            # aiohttp's default for `ssl`, which plain HTTP does not use.
            return True
        try:
            context = ssl.create_default_context(cafile=self._ca or None)
        except OSError as error:
            raise LookFailed(f"the certificates {self._ca} cannot be used: {error}") from error
        if self._ca:
            # Python demands extensions that the CAs of many clusters lack. Chain, dates and name stay checked.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context


@contextlib.contextmanager
def _translate_errors(base: str) -> Iterator[None]:
    """Translate timeouts and transport errors into `LookFailed`."""
    try:
        yield
    except TimeoutError as error:
        raise LookFailed(f"no answer from {base} in time") from error
    except (aiohttp.ClientError, OSError) as error:
        raise LookFailed(f"{base}: {error}") from error


async def _lines(content: aiohttp.StreamReader, base: str) -> AsyncIterator[bytes]:
    held = bytearray()
    while True:
        with _translate_errors(base):
            chunk = await content.readany()
        if not chunk:
            return
        held += chunk
        *lines, rest = held.split(b"\n")
        held = rest
        for line in lines:
            if line.strip():
                yield bytes(line)
        if len(held) > _LINE_BYTES_MAX:
            raise LookFailed(f"a line of more than {_LINE_BYTES_MAX} bytes")


def decoded(content: bytes | msgspec.Raw, kind: Any, error_prefix: str) -> Any:
    """Decode a server's JSON as `kind`.

    Raises:
        LookFailed: The content does not fit. The message begins with `error_prefix`.
    """
    try:
        return msgspec.json.decode(content, type=kind)
    except msgspec.MsgspecError as error:
        raise LookFailed(f"{error_prefix}: {error}") from error


def read_secret(path: str) -> str:
    """Read a token from its file. Call it for each use, because the token may be rotated.

    Raises:
        LookFailed: It cannot be read.
    """
    try:
        return unquote(read_text(path))
    except ConfigError as error:
        raise LookFailed(f"the token {error.message}") from error


class _HttpResolver(AbstractResolver):
    """Resolves names for aiohttp, whose own resolver uses the loop's default executor."""

    async def resolve(self, host: str, port: int = 0, family: int = socket.AF_UNSPEC) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=0,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for address in await addresses_of(host)
        ]

    async def close(self) -> None:
        """The resolver holds no resource."""
