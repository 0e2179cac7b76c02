"""Diagnosis of a failed dial. libzmq reports no cause, so this module retries with a plain socket.

"Connection refused" and "no answer" are different evidence about a peer. A failure detector must not confuse them.
"""

import asyncio
import contextlib
import errno
import os
import socket as sockets

from fdn.transports.endpoint import Endpoint
from fdn.transports.resolver import addresses_of
from fdn.transports.transport import EventKind

__all__ = ("lacks_keys", "probe", "resolve")

# The machine responded, and has no such listener: the process is gone. ENOENT is an ipc path without a file.
_REFUSED = frozenset({errno.ECONNREFUSED, errno.ECONNRESET, errno.ENOENT})
# RFC 23/ZMTP: a peer that has our signature and major version sends its whole greeting, which names its mechanism.
_SIGNATURE = b"\xff" + bytes(8) + b"\x7f\x03"
_MECHANISM = slice(12, 17)


async def probe(endpoint: Endpoint) -> tuple[EventKind, str]:
    """Try a plain connection, and return the kind and the description of the failure. The caller sets the timeout.

    A successful attempt is closed at once, and reported as UNREACHABLE. The listener started just after the failed
    dial, which is no evidence that it is gone.
    """
    family, address = _address_of(endpoint)
    try:
        with sockets.socket(family, sockets.SOCK_STREAM | sockets.SOCK_NONBLOCK) as plain:
            await asyncio.get_running_loop().sock_connect(plain, address)
    except OSError as error:
        kind = EventKind.REFUSED if error.errno in _REFUSED else EventKind.UNREACHABLE
        return kind, os.strerror(error.errno) if error.errno else str(error)
    return EventKind.UNREACHABLE, "it refused the connection, and a moment later it accepted one"


async def lacks_keys(endpoint: Endpoint) -> bool:
    """Return whether a listener announces the NULL mechanism, which libzmq reports like a wrong key.

    The caller sets the timeout.
    """
    (family, address), loop, greeting = _address_of(endpoint), asyncio.get_running_loop(), b""
    with contextlib.suppress(OSError), sockets.socket(family, sockets.SOCK_STREAM | sockets.SOCK_NONBLOCK) as plain:
        await loop.sock_connect(plain, address)
        await loop.sock_sendall(plain, _SIGNATURE)
        while len(greeting) < _MECHANISM.stop and (more := await loop.sock_recv(plain, 64)):
            greeting += more
    return greeting[_MECHANISM] == b"NULL\0"


def _address_of(endpoint: Endpoint) -> tuple[int, str | tuple[str, int]]:
    if endpoint.scheme == "ipc":
        return sockets.AF_UNIX, endpoint.host
    return sockets.AF_INET6 if endpoint.is_ipv6 else sockets.AF_INET, (endpoint.host, endpoint.port)


async def resolve(endpoint: Endpoint) -> list[Endpoint]:
    """The addresses of a host name, in the order to try, each as an endpoint.

    libzmq would do this in its I/O thread and stop every socket of the transport while a name server is silent.

    Raises:
        OSError: The name does not resolve.
    """
    return [Endpoint(endpoint.scheme, host, endpoint.port) for host in await addresses_of(endpoint.host)]
