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
from fdn.transports.zmq.tcp_backoff import backoff_s, unacknowledged_bytes

__all__ = ("drops_large_packets", "lacks_keys", "probe", "resolve")

# The machine responded, and has no such listener: the process is gone. ENOENT is an ipc path without a file.
_REFUSED = frozenset({errno.ECONNREFUSED, errno.ECONNRESET, errno.ENOENT})
# RFC 23/ZMTP: a peer that has our signature and major version sends its whole greeting, which names its mechanism.
_SIGNATURE = b"\xff" + bytes(8) + b"\x7f\x03"
_MECHANISM = slice(12, 17)
# RFC 26/CurveZMQ: a greeting, and a HELLO of 200 bytes for a key that no listener has. The listener hangs up quietly.
_WRONG_KEY = (_SIGNATURE + b"\x00CURVE").ljust(64, b"\0") + b"\x04\xc8" + b"\x05HELLO\x01".ljust(200, b"\0")
_LARGE_BYTES = 10_000  # above a jumbo frame, and within TCP's first window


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


async def drops_large_packets(endpoint: Endpoint, timeout_s: float) -> bool:
    """Return whether the path to a listener is an MTU black hole: it passes small packets, and drops full ones."""
    try:
        target = (await resolve(endpoint))[0] if endpoint.is_name else endpoint
        is_large_lost = await _is_lost(target, _WRONG_KEY.ljust(_LARGE_BYTES, b"\0"), timeout_s)
        return is_large_lost and not await _is_lost(target, _WRONG_KEY, timeout_s)
    except OSError:
        return False


async def _is_lost(endpoint: Endpoint, data: bytes, timeout_s: float) -> bool:
    """Send on a new connection, and return whether TCP retransmits all of it in vain. A busy process loses nothing.

    Raises:
        OSError: No connection was made in time.
    """
    (family, address), loop = _address_of(endpoint), asyncio.get_running_loop()
    with sockets.socket(family, sockets.SOCK_STREAM | sockets.SOCK_NONBLOCK) as plain:
        await asyncio.wait_for(loop.sock_connect(plain, address), timeout_s)
        sent = plain.send(data)
        try:
            async with asyncio.timeout(timeout_s):
                while await loop.sock_recv(plain, 1024):
                    pass
        except TimeoutError:
            return unacknowledged_bytes(plain.fileno()) >= sent and backoff_s(plain.fileno()) > 0
        except ConnectionError:
            pass  # the listener has hung up before it has read the padding
    return False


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
