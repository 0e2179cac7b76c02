"""One connection for each request to a ROUTER that returns no request id.

A ROUTER addresses its replies by connection. A surplus reply therefore returns on the connection of its own request,
and cannot answer a later caller. The next connection opens while the program works on the present request.
"""

import collections
import contextlib
import socket
import struct
from collections.abc import Callable
from typing import Final, cast

import zmq

from fdn.bridge.bodies import MessageParts
from fdn.bridge.connections import borrowed
from fdn.bridge.sockets import BridgeSocket

__all__ = ("RequestConnections",)

_USED_MAX: Final = 32  # connections that stay open, so that their surplus replies are counted
_RESET: Final = struct.pack("ii", 1, 0)  # as SO_LINGER; closed connections would use up the ports in TIME_WAIT
_READABLE: Final = int(zmq.POLLIN)
_WRITABLE: Final = int(zmq.POLLOUT)


class RequestConnections:
    """The connections of one bridge socket. `on_reply` gets a request's number and each reply on its connection."""

    def __init__(self, owner: BridgeSocket, on_reply: Callable[[bytes, MessageParts], None]) -> None:
        self._owner = owner
        self._on_reply = on_reply
        self._next: _Connection | None = None
        self._used: collections.deque[_Connection] = collections.deque()
        self._turn = 0

    def send(self, number: bytes, frames: MessageParts) -> None:
        """Send a request on a new connection, as soon as that connection is open."""
        self._used.append(self._next or self._connect())
        self._next = None
        self._used[-1].send(number, frames)
        if len(self._used) > _USED_MAX:
            self._used.popleft().close()
        self._next = self._connect()

    def close(self) -> None:
        """Close all connections, and discard their unsent requests. `send` opens new ones."""
        self.discard_next()
        while self._used:
            self._used.pop().close()

    def discard_next(self) -> None:
        """Close the connection for the next request, whose program may have left."""
        if self._next:
            self._next.close()
        self._next = None

    def _connect(self) -> "_Connection":
        """Dial the next address in turn, or all addresses while some program is absent."""
        addresses = self._owner.addresses
        self._turn = (self._turn + 1) % len(addresses)
        is_complete = len(self._owner.connections) == len(addresses)
        return _Connection(self._owner, [addresses[self._turn]] if is_complete else addresses, self._on_reply)


class _Connection:
    def __init__(
        self, owner: BridgeSocket, addresses: list[str], on_reply: Callable[[bytes, MessageParts], None]
    ) -> None:
        self._owner = owner
        self._on_reply = on_reply
        self._number = b""
        self._unsent: MessageParts = []
        self._socket = owner.new_socket()
        for address in addresses:
            self._socket.connect(address)

    def send(self, number: bytes, frames: MessageParts) -> None:
        self._number = number
        self._unsent = frames
        self._owner.loop.add_reader(self._socket.fileno(), self._pump)
        self._pump()

    def close(self) -> None:
        self._owner.loop.remove_reader(self._socket.fileno())
        self._socket.close(0)

    def _pump(self) -> None:
        while not self._socket.closed:
            events = cast(int, self._socket.get(zmq.EVENTS))
            if self._unsent and events & _WRITABLE:
                with contextlib.suppress(zmq.Again):
                    self._socket.send_multipart(self._unsent, zmq.DONTWAIT)
                    self._unsent = []
            elif events & _READABLE and (frames := self._owner.receive(self._socket.recv)):
                if (descriptor := self._owner.source()) is not None:
                    with contextlib.suppress(OSError), borrowed(descriptor) as connection:
                        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                self._on_reply(self._number, frames)
            else:
                return
