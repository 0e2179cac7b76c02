"""Socket options, and the reading and sending of messages, for all sockets of the ZeroMQ transport."""

import atexit
import math
from collections.abc import Callable, Sequence

import zmq
import zmq.backend

from fdn.transports.buffer_ownership import RECEIVED_MEMORY, give_to_socket
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.transports.limits import Limits
from fdn.transports.parcel import Buffer

__all__ = (
    "SEND_MORE",
    "keep_collector_at_exit",
    "make_socket",
    "milliseconds",
    "read_message",
    "send_frame",
    "send_message",
)

SEND_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)  # combining two flags takes as long as a send
_ACCEPT_QUEUE = 4096  # in a join storm all nodes dial their seed at once, and libzmq's 100 would drop most attempts

# Below this a copy is cheaper than keeping libzmq's message alive.
_COPY_BYTES_MAX = 32 * 1024
# The copy threshold for sending. It is higher than for receiving, because each buffer that libzmq is done with wakes a
# thread of pyzmq, which takes the GIL. Measured: up to 256 KiB, copying gives 1.3 to 2 times the throughput; from 512
# KiB on, it gives less.
_COPY_SENT_BYTES_MAX = 256 * 1024

RECEIVED_MEMORY.add(zmq.Frame)

# Sends one frame: (socket, frame, flags). `zmq.Socket.send` wraps this in Python, only for the draft socket types.
send_frame: Callable[["zmq.Socket[bytes]", bytes, int], object] = zmq.backend.Socket.send


def make_socket(
    context: "zmq.Context[zmq.Socket[bytes]]", kind: int, channel: Channel, endpoint: Endpoint, limits: Limits
) -> "zmq.Socket[bytes]":
    """Create a socket with the options that dialled and bound sockets share.

    `ROUTING_ID` and `ROUTER_HANDOVER` are never set: with them a second dialler could take the first one's replies.
    """
    socket = context.socket(kind)
    socket.set(zmq.LINGER, 0)
    socket.set(zmq.BACKLOG, _ACCEPT_QUEUE)
    socket.set(zmq.SNDHWM, limits.send_hwm)
    # libzmq (4.3.5) can abort the whole process with "Assertion failed: !_io_error". That happens when a connection
    # with a full receive queue breaks, while a ping is due on it or is among its unprocessed data. A busy handler and
    # the death of its caller are enough. So the receive queue has no limit. Credit bounds what honest peers have in
    # flight, and a peer that sends without credit is disconnected.
    socket.set(zmq.RCVHWM, 0)
    socket.set(zmq.MAXMSGSIZE, limits.frame_bytes_max)
    interval_s, timeout_s, ttl_s = _heartbeats(kind, channel, limits)
    socket.set(zmq.HEARTBEAT_IVL, milliseconds(interval_s))
    socket.set(zmq.HEARTBEAT_TIMEOUT, milliseconds(timeout_s))
    socket.set(zmq.HEARTBEAT_TTL, milliseconds(ttl_s) if ttl_s else 0)
    socket.set(zmq.HANDSHAKE_IVL, milliseconds(limits.handshake_timeout_s))
    socket.set(zmq.IPV6, int(endpoint.is_ipv6))
    return socket


def _heartbeats(kind: int, channel: Channel, limits: Limits) -> tuple[float, float, float]:
    """Return the seconds between pings, the wait for a pong, and the peer's wait for the next ping (0: no limit).

    Pings are a large share of an idle member's work. A dialler notices silence within interval plus timeout.
    """
    interval_s, timeout_s = limits.heartbeat_interval_s, limits.heartbeat_timeout_s
    if channel.carries_payloads:
        return limits.gossip_slowness * interval_s, limits.heartbeat_stalled_s, limits.heartbeat_stalled_s
    if kind == zmq.DEALER:
        factor = limits.gossip_slowness if channel is Channel.GOSSIP else 1.0
        return factor * 2 * interval_s, factor * (timeout_s - interval_s), factor * (timeout_s + interval_s)
    if channel is Channel.GOSSIP:  # gossip has no clients, so its listener pings only to free descriptors
        return limits.heartbeat_stalled_s, timeout_s, 0.0
    return interval_s, timeout_s, timeout_s


def read_message(socket: "zmq.Socket[bytes]") -> tuple[bytes | memoryview, Sequence[memoryview], zmq.Frame]:
    """Read one message. Large frames are views of libzmq's memory, and not copies.

    Returns:
        The batch frame, its attachments, and the batch frame as a `zmq.Frame`, whose properties name its connection.

    Raises:
        zmq.Again: No message waits.
    """
    first = socket.recv(zmq.NOBLOCK, copy=False)
    frame = first.bytes if len(first) <= _COPY_BYTES_MAX else first.buffer
    if not first.more:
        return frame, (), first
    attachments: list[memoryview] = []
    more = True
    while more:
        part = socket.recv(zmq.NOBLOCK, copy=False)  # a message arrives whole or not at all
        attachments.append(part.buffer.toreadonly())  # read-only, or it would count as borrowed when it is forwarded
        more = part.more
    return frame, attachments, first


def send_message(socket: "zmq.Socket[bytes]", frame: bytes, attachments: Sequence[Buffer]) -> None:
    """Send a batch frame and its attachments. Large attachments are not copied, unless they are borrowed.

    Raises:
        zmq.Again: The socket's queue is full; nothing was sent.
    """
    socket.send(frame, SEND_MORE)
    for part in attachments[:-1]:  # only the first frame can find the queue full
        _send_part(socket, part, SEND_MORE)
    _send_part(socket, attachments[-1], zmq.NOBLOCK)


def _send_part(socket: "zmq.Socket[bytes]", part: Buffer, flags: int) -> None:
    if len(part) <= _COPY_SENT_BYTES_MAX:
        socket.send(part, flags)
        return
    try:
        socket.send(give_to_socket(part), flags, copy=False)
    except RuntimeError:  # pyzmq's collector needs a thread, and Python starts none during the exit
        socket.send(part, flags)


def keep_collector_at_exit() -> None:
    """Keep pyzmq from stopping its collector at the exit, which would free the buffers that libzmq is still sending.

    The collector's thread is a daemon, so it does not delay the exit.
    """
    from zmq.utils.garbage import gc

    atexit.unregister(gc._atexit)


def milliseconds(seconds: float) -> int:
    """Seconds as whole milliseconds, at least one: 0 switches most of libzmq's timers off."""
    return max(1, math.ceil(seconds * 1000))
