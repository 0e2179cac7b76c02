"""A ZeroMQ socket monitor that delivers libzmq's connection events as callbacks on the event loop."""

import itertools
import struct
from collections.abc import Callable

import zmq

from fdn.transports.channel import Channel
from fdn.transports.zmq.reactor import Reactor, SocketPump

__all__ = ("Monitor",)

_EVENTS = (
    zmq.EVENT_ACCEPTED
    | zmq.EVENT_CONNECTED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_DISCONNECTED
)
_HEAD = struct.Struct("=Hi")  # event, value
# a unique address for each monitor; pyzmq's default reuses that of a descriptor just closed
_numbers = itertools.count()


class Monitor:
    """Reports the connection events of one socket.

    Args:
        socket: The socket to watch. It must outlive the monitor.
        channel: The socket's channel, which sets the monitor's priority in the reactor.
        on_event: Called with libzmq's number of the event and its value: a descriptor, an errno or a protocol error.
        more_events: Further events to report, as libzmq's mask.

    Attributes:
        endpoint: The address of the event that is being reported.

    Raises:
        zmq.ZMQError: There are too many sockets. `socket` is then closed.
    """

    def __init__(
        self,
        reactor: Reactor,
        socket: "zmq.Socket[bytes]",
        channel: Channel,
        on_event: Callable[[int, int], None],
        more_events: int = 0,
    ) -> None:
        self.endpoint = b""
        self._watched = socket
        self._on_event = on_event
        address = f"inproc://monitor-{next(_numbers)}"
        try:
            socket.monitor(address, _EVENTS | more_events)
            self._socket = socket.context.socket(zmq.PAIR)
        except zmq.ZMQError:
            socket.close(0)
            raise
        self._socket.set(zmq.LINGER, 0)
        self._socket.set(zmq.RCVHWM, 0)  # a full queue would stop the I/O thread, and with it all connections
        self._socket.connect(address)
        self._pump = SocketPump(reactor, self._socket, channel, self._read)
        self._open = True

    def catch_up(self) -> None:
        """Deliver all pending events now."""
        while self._open and self._pump.readable():
            self._read()

    def close(self) -> None:
        """Stop watching. Idempotent."""
        if self._open:
            self._open = False
            self._pump.close()
            self._watched.disable_monitor()
            self._socket.close(0)
            self._on_event = lambda event, value: None  # breaks a reference cycle with the callback's owner

    def _read(self) -> None:
        try:
            head, self.endpoint = self._socket.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return
        self._on_event(*_HEAD.unpack(head))
