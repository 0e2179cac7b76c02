"""How long a TCP connection has received nothing, according to the kernel.

A node sends a ZMTP ping on every connection each second, also while its user code is stuck. libzmq hides these pings,
but the kernel sees them.
"""

import socket
import struct
import sys
from typing import Final

__all__ = ("silence_s",)

_LAST_DATA_RECV: Final = struct.Struct("=52xI")  # milliseconds, in Linux's `struct tcp_info`


def silence_s(descriptor: int) -> float:
    """Return the seconds since data last arrived, or 0 if the system does not tell."""
    if not sys.platform.startswith("linux"):
        return 0.0
    try:
        # Without the flag, `socket.setdefaulttimeout` would decide the blocking mode of libzmq's socket.
        borrowed = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, descriptor)
        try:
            info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECV.size)
        finally:
            borrowed.detach()
        return float(_LAST_DATA_RECV.unpack(info)[0] / 1000)
    except (OSError, ValueError, struct.error):
        return 0.0
