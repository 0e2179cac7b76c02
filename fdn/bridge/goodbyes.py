"""Ends the connections of a stopping bridge, and learns from the kernel whether each program has its last bytes.

libzmq's linger only hands the bytes to the kernel. A close at that point can lose them: the program's libzmq discards
the unread bytes of a closed ipc connection, and unread input turns the close of a TCP connection into a reset. So the
bridge keeps a copy of each descriptor, sends an end of file, and closes only after the confirmation.
"""

import asyncio
import contextlib
import fcntl
import socket
import sys
import termios
from typing import Final

__all__ = ("POLL_S", "Goodbyes", "cork", "unsent_bytes")

POLL_S: Final = 0.01  # neither ZeroMQ nor the kernel signals an empty queue
_CHUNK_BYTES: Final = 1024 * 1024


def unsent_bytes(connection: socket.socket) -> int:
    """Return the bytes in the kernel's send queue: unread ones for ipc, and unacknowledged ones for TCP.

    The result is 0 if the kernel does not report them.
    """
    try:
        return int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0


def cork(connection: socket.socket) -> None:
    """Make a TCP connection send its next bytes together with its end of file, if that follows within 200 ms."""
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)


class Goodbyes:
    """The connections whose programs have yet to confirm the bridge's last bytes.

    Attributes:
        has_unread_input: Whether a program has sent bytes that libzmq has not read.
    """

    def __init__(self) -> None:
        self.has_unread_input = False
        self._open: list[socket.socket] = []
        self._has_failed = False

    def add(self, connection: socket.socket) -> None:
        """Take over a connection to which everything is written, and send its end of file."""
        self._open.append(connection)
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_WR)

    async def confirm(self, ends_at: float) -> bool:
        """Close each connection after its confirmation, or at `ends_at`. Return whether all were confirmed."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                for connection in [*filter(self._is_over, self._open)]:
                    self._open.remove(connection)
                    connection.close()
                if not self._open or loop.time() >= ends_at:
                    return not self._open and not self._has_failed
                await asyncio.sleep(POLL_S)
        finally:
            while self._open:
                self._open.pop().close()

    def _is_over(self, connection: socket.socket) -> bool:
        try:
            # Unread input would make the close a reset.
            self.has_unread_input |= bool(connection.recv(_CHUNK_BYTES, socket.MSG_DONTWAIT))
        except BlockingIOError:
            pass
        except OSError:  # the program has closed with unread bytes
            self._has_failed = True
            return True
        # TCP counts the end of file as one byte.
        return unsent_bytes(connection) <= (connection.family != socket.AF_UNIX)
