"""Opens plain listening and dialled sockets at ZeroMQ's addresses, with the meaning that libzmq gives them."""

import asyncio
import contextlib
import dataclasses
import errno
import os
import socket
import tempfile
from typing import Final

import zmq

from fdn.bridge.bridge_end import is_taken, unusable
from fdn.transports.descriptors import require_descriptors
from fdn.transports.endpoint import Endpoint

__all__ = ("dial", "limit_silence", "listen", "tune")

_SILENCE_MS: Final = 20_000
_WINDOW_PROBES_MAX: Final = 2  # unanswered in a row
_TCP_OPTIONS: Final = {socket.TCP_NODELAY: 1, socket.TCP_KEEPIDLE: 5, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 3}


def listen(endpoint: Endpoint, stack: contextlib.ExitStack) -> tuple[socket.socket, str]:
    """Return a non-blocking listener, and its address with the real port. `stack` closes it.

    Raises:
        ConfigError: The address cannot be bound.
    """
    try:
        if endpoint.scheme == "ipc":
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            endpoint = _bind_path(listener, endpoint, stack)
            listener.listen(socket.SOMAXCONN)
        else:
            place = _interface_address(endpoint).replace("*", ""), endpoint.port
            family = socket.AF_INET6 if endpoint.is_ipv6 else socket.AF_INET
            listener = stack.enter_context(
                socket.create_server(place, family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=endpoint.is_ipv6)
            )
            endpoint = Endpoint("tcp", *listener.getsockname()[:2])
    except OSError as error:
        raise unusable(endpoint, os.strerror(error.errno) if error.errno else str(error)) from None
    except zmq.ZMQError as error:
        raise unusable(endpoint, zmq.strerror(error.errno or 0)) from None
    listener.setblocking(False)
    return listener, str(endpoint)


async def dial(endpoint: Endpoint) -> socket.socket:
    """Return a non-blocking connection.

    Raises:
        OSError: The address does not accept it.
    """
    loop = asyncio.get_running_loop()
    family = socket.AF_UNIX if endpoint.scheme == "ipc" else socket.AF_INET6 if endpoint.is_ipv6 else socket.AF_INET
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(socket.socket(family))
        connection.setblocking(False)
        if endpoint.scheme == "ipc":
            connection.connect(_unix_path(endpoint.host))  # it never waits
        else:
            await loop.sock_connect(connection, (endpoint.host, endpoint.port))
        stack.pop_all()
    return connection


def tune(connection: socket.socket) -> None:
    """Make a TCP connection send at once, and fail while idle 20 s after its peer's machine has vanished."""
    if connection.family != socket.AF_UNIX:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _TCP_OPTIONS.items():
            connection.setsockopt(socket.IPPROTO_TCP, option, value)


def limit_silence(connection: socket.socket) -> None:
    """Make a busy TCP connection fail 20 s after its peer's machine has vanished. Call this every few seconds.

    Keepalive pauses while bytes wait. `TCP_USER_TIMEOUT` covers that case, but it also ends the connection of a slow
    reader. So it applies only while the peer's kernel leaves retransmissions or window probes unanswered.
    """
    _, _, retransmissions, probes = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
    is_silent = retransmissions > 0 or probes > _WINDOW_PROBES_MAX
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _SILENCE_MS if is_silent else 0)


def _bind_path(listener: socket.socket, endpoint: Endpoint, stack: contextlib.ExitStack) -> Endpoint:
    if endpoint.host == "*":  # any free path
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        endpoint = dataclasses.replace(endpoint, host=f"{folder}/socket")
    path = endpoint.host
    if is_taken(path):
        raise OSError(errno.EADDRINUSE, path)
    _unlink(path)
    listener.bind(_unix_path(path))
    stack.callback(_unlink, path)
    return endpoint


def _interface_address(endpoint: Endpoint) -> str:
    """Return the host to bind. libzmq resolves the name of an interface, such as `eth0`, which Python cannot."""
    if not endpoint.is_name:
        return endpoint.host
    require_descriptors()
    with zmq.Context() as context, context.socket(zmq.PAIR) as probe:
        probe.bind(str(dataclasses.replace(endpoint, port=0)))
        return Endpoint.parse(probe.get_string(zmq.LAST_ENDPOINT)).host


def _unix_path(path: str) -> str:
    """Return a path for Python, which marks the abstract namespace with a zero byte instead of `@`."""
    return f"\0{path[1:]}" if path.startswith("@") else path


def _unlink(path: str) -> None:
    if not path.startswith("@"):
        with contextlib.suppress(OSError):
            os.unlink(path)
