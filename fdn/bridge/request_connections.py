"""One connection for each request to a ROUTER program that returns no request id.

A ROUTER addresses its replies by connection. A surplus reply therefore returns on the connection of its own request,
and cannot reach a later caller. The connections open in batches on one socket, which halves their cost.
"""

import collections
import contextlib
import itertools
import socket
import struct
from collections.abc import Callable, Iterable
from typing import Final, cast

import zmq

from fdn.bridge.bodies import MessageParts
from fdn.bridge.connections import borrowed
from fdn.bridge.sockets import BridgeSocket

__all__ = ("RequestConnections",)

_BATCH: Final = 16  # connections in one batch
_BATCHES_MAX: Final = 2  # the previous batch stays open, so that its surplus replies are counted
# the SO_LINGER value that resets a connection; a normal close would use up the ports in TIME_WAIT
_RESET: Final = struct.pack("ii", 1, 0)
_READABLE: Final = int(zmq.POLLIN)


class RequestConnections:
    """The per-request connections of one bridge socket. `on_reply` gets a request's number and each reply."""

    def __init__(self, owner: BridgeSocket, on_reply: Callable[[bytes, MessageParts], None]) -> None:
        self._owner = owner
        self._on_reply = on_reply
        self._batches: collections.deque[_ConnectionBatch] = collections.deque()

    def send(self, number: bytes, frames: MessageParts) -> None:
        """Send a request on an unused connection. A program must be connected to the bridge's own socket."""
        if not self._batches or not self._batches[-1].unused:
            addresses = [*self._owner.connections.dialled.values()]
            rounds = itertools.repeat(addresses, max(1, _BATCH // len(addresses)))
            self._batches.append(_ConnectionBatch(self._owner, itertools.chain(*rounds), self._on_reply))
            if len(self._batches) > _BATCHES_MAX:
                self._batches.popleft().close()
        self._batches[-1].send(number, frames)

    def close(self) -> None:
        """Close all connections, and discard their unsent requests. `send` opens new ones."""
        while self._batches:
            self._batches.pop().close()

    def discard_unused(self) -> None:
        """Discard the connections that are reserved for the next requests, because their program may have left."""
        if self._batches:
            self._batches[-1].unused.clear()


class _ConnectionBatch:
    """A ROUTER socket with one connection for each of `addresses`, each under its own routing id."""

    def __init__(
        self, owner: BridgeSocket, addresses: Iterable[str], on_reply: Callable[[bytes, MessageParts], None]
    ) -> None:
        self._owner = owner
        self._on_reply = on_reply
        self._numbers: dict[bytes, bytes] = {}  # the request's number, by routing id
        self._socket = owner.new_socket((zmq.ROUTER, {}))
        self.unused: collections.deque[bytes] = collections.deque()
        for place, address in enumerate(addresses):
            self.unused.append(b"%d" % place)
            self._socket.set(zmq.CONNECT_ROUTING_ID, self.unused[-1])
            self._socket.connect(address)
        owner.loop.add_reader(self._socket.fileno(), self._pump)

    def send(self, number: bytes, frames: MessageParts) -> None:
        routing_id = self.unused.popleft()
        self._numbers[routing_id] = number
        self._socket.send_multipart([routing_id, *frames])  # a ROUTER never blocks
        self._pump()

    def close(self) -> None:
        self._owner.loop.remove_reader(self._socket.fileno())
        self._socket.close(0)

    def _pump(self) -> None:
        while not self._socket.closed and cast(int, self._socket.get(zmq.EVENTS)) & _READABLE:
            if frames := self._owner.receive(self._socket.recv):
                if (descriptor := self._owner.source()) is not None:
                    with contextlib.suppress(OSError), borrowed(descriptor) as connection:
                        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                self._on_reply(self._numbers.get(frames.pop(0), b""), frames)
