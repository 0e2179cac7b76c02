"""TCP's retransmission backoff: bounded where Linux allows that, and measured where it does not.

TCP doubles its delay after each lost retransmission. After a cut of 13 s, a connection stays silent for 12 s more.
"""

import contextlib
import fcntl
import socket
import struct
import sys
import termios
from typing import Final

from fdn.transports.zmq.unread_limit import borrowed_socket

__all__ = ("backoff_s", "bound_backoff", "unacknowledged_bytes")

# Linux's numbers of TCP options.
_INFO: Final = 11
_THIN_LINEAR_TIMEOUTS: Final = 16
_USER_TIMEOUT: Final = 18
_RTO_MAX_MS: Final = 44  # since Linux 6.15
_FIELDS: Final = struct.Struct("=2xBBB3xI56xI")  # tcpi_retransmits, _probes, _backoff, _rto and _rtt
_BACKOFF_MS_MIN: Final = 1000  # the lowest bound that Linux accepts
_ROUND_TRIPS: Final = 50  # the bound is this many round trips, which allows for the queues of a long path


def bound_backoff(descriptor: int, port: int, timeout_ms: int) -> None:
    """Keep the delays between the retransmissions of a new connection short.

    Args:
        descriptor: The connection's socket, which libzmq may have closed since.
        port: The listener's port. A socket that has this port at neither end is left alone.
        timeout_ms: How long TCP goes on retransmitting. Shorter delays must not make TCP give up sooner.
    """
    if sys.platform != "linux" or not port:
        return
    with contextlib.suppress(OSError, struct.error), borrowed_socket(descriptor) as connection:
        *_, rtt_us = _info(connection)
        if port in (connection.getsockname()[1], connection.getpeername()[1]):
            connection.setsockopt(socket.IPPROTO_TCP, _THIN_LINEAR_TIMEOUTS, 1)
            connection.setsockopt(socket.IPPROTO_TCP, _RTO_MAX_MS, max(_BACKOFF_MS_MIN, _ROUND_TRIPS * rtt_us // 1000))
            connection.setsockopt(socket.IPPROTO_TCP, _USER_TIMEOUT, timeout_ms)


def backoff_s(descriptor: int) -> float:
    """Return TCP's current retransmission delay; 0 if TCP retransmits nothing, or the system does not report it."""
    if sys.platform != "linux" or descriptor < 0:
        return 0.0
    try:
        with borrowed_socket(descriptor) as connection:
            retransmits, probes, doublings, rto_us, _ = _info(connection)
    except OSError, struct.error:
        return 0.0
    if retransmits:
        return rto_us / 1e6
    # While its interface is down, TCP sends probes. A live peer that merely does not read acknowledges each probe.
    return (rto_us << doublings) / 1e6 if probes > 1 else 0.0


def unacknowledged_bytes(descriptor: int) -> int:
    """Return the bytes in a socket that the peer's kernel has not acknowledged; 0 if the system does not report it."""
    if sys.platform != "linux" or descriptor < 0:
        return 0
    try:
        return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0


def _info(connection: socket.socket) -> tuple[int, ...]:
    return _FIELDS.unpack(connection.getsockopt(socket.IPPROTO_TCP, _INFO, _FIELDS.size))
