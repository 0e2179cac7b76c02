"""The kernel's measurements of a TCP connection. Unlike a ping, they exclude the time for which a process is busy."""

import socket
import struct
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple

from fdn.transports.chunk_window import ChunkWindow
from fdn.transports.zmq.tcp_backoff import unacknowledged_bytes
from fdn.transports.zmq.unread_limit import borrowed_socket

__all__ = ("TcpPath", "leaves_host", "sample_window", "tcp_path")

_FIELDS: Final = struct.Struct("=68xI48xQ20xI")  # tcpi_rtt, _bytes_acked and _min_rtt
_UNMEASURED_US: Final = 2**32 - 1
_DELAYED_ACK_S: Final = 0.05  # the smoothed round trip includes the peer's delay of an acknowledgement


class TcpPath(NamedTuple):
    """The figures of one connection.

    Attributes:
        round_trip_s: The current round trip, with the network's queues.
        round_trip_s_min: The shortest round trip of the last minutes.
        acknowledged_bytes: The total that the peer's host has acknowledged.
    """

    round_trip_s: float
    round_trip_s_min: float
    acknowledged_bytes: int


def tcp_path(descriptor: int) -> TcpPath | None:
    """Return a connection's figures, or None if the system does not report them."""
    if sys.platform != "linux" or descriptor < 0:
        return None
    try:
        with borrowed_socket(descriptor) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _FIELDS.size)
        smoothed_us, acknowledged, least_us = _FIELDS.unpack(info)
    except OSError, struct.error:
        return None
    if least_us == _UNMEASURED_US or not acknowledged:
        return None
    return TcpPath(max(least_us / 1e6, smoothed_us / 1e6 - _DELAYED_ACK_S), least_us / 1e6, acknowledged)


def sample_window(window: ChunkWindow, now: float, descriptor: int, stripes: Sequence[int] = ()) -> ChunkWindow | None:
    """Update and return the window of a connection and its stripes. Return None if the system reports no figures."""
    if not window.needs_sample(now):
        return window
    if not (path := tcp_path(descriptor)):
        return None
    acknowledged = sum(it.acknowledged_bytes for it in (path, *map(tcp_path, stripes)) if it is not None)
    unacknowledged = sum(map(unacknowledged_bytes, (descriptor, *stripes)))
    window.on_sample(now, path.round_trip_s_min, acknowledged, unacknowledged)
    return window


def leaves_host(descriptor: int) -> bool:
    """Return whether a socket is a TCP connection to another host, and the system reports its figures."""
    if sys.platform != "linux" or descriptor < 0:
        return False
    try:
        with borrowed_socket(descriptor) as connection:
            if connection.family == socket.AF_UNIX:
                return False
            own, peer = connection.getsockname()[0], connection.getpeername()[0]
    except OSError:
        return False
    return own != peer and not peer.startswith(("127.", "::ffff:127."))
