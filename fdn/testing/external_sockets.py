"""Detects when a virtual-time loop waits for an external server, such as a mock or a database.

The virtual clock must run at real speed during such a wait, or timeouts would fire before the reply. But an idle
connection must not slow the clock, and the loop cannot know when a reply is due. So a client's socket counts as waiting
from a write, or from its registration with the selector, until shortly after data has arrived. A silent server gets
`_REPLY_WAIT_S` real seconds, once.
"""

import contextlib
import socket
import time
from collections.abc import Container
from typing import Final

__all__ = ("ExternalSockets",)

_REPLY_WAIT_S: Final = 10.0
_NEXT_DATA_WAIT_S: Final = 0.1  # the real wait for a further part of a reply


class ExternalSockets:
    """Tracks which sockets of one loop await a reply from an external server."""

    def __init__(self) -> None:
        self._own_servers: set[object] = set()  # the ports and paths on which the loop listens
        self._waits_until: dict[int, float] = {}  # real time, by descriptor
        # the descriptors that have received data since their last write
        self._replied: set[int] = set()

    def on_watched(self, descriptor: int, *, is_read: bool) -> None:
        """Record that the loop has begun to watch a descriptor, which may be any kind of file."""
        self._waits_until.pop(descriptor, None)
        self._replied.discard(descriptor)
        with contextlib.suppress(OSError):
            borrowed = socket.socket(fileno=descriptor)
            try:
                if self._is_external(borrowed, is_read):
                    self._waits_until[descriptor] = time.monotonic() + _REPLY_WAIT_S
            finally:
                borrowed.detach()

    def on_written(self, descriptor: int) -> None:
        """Record a write. After a reply, it counts as a new request and restarts the wait."""
        if descriptor in self._replied:
            self._replied.remove(descriptor)
            self._waits_until[descriptor] = time.monotonic() + _REPLY_WAIT_S

    def on_readable(self, descriptor: int) -> None:
        """Record that reply data has arrived, and shorten the wait to `_NEXT_DATA_WAIT_S`."""
        if descriptor in self._waits_until:
            self._replied.add(descriptor)
            self._waits_until[descriptor] = time.monotonic() + _NEXT_DATA_WAIT_S

    def wait_s(self, watched: Container[object]) -> float:
        """Return the real seconds for which some socket in `watched` may still get a reply."""
        if not self._waits_until:
            return 0.0
        ends_at = max((at for it, at in self._waits_until.items() if it in watched), default=0.0)
        return max(0.0, ends_at - time.monotonic())

    def _is_external(self, connection: socket.socket, is_read: bool) -> bool:
        """Return whether a stream socket connects to a server outside the loop.

        Remember a listening socket's address.
        """
        if connection.type != socket.SOCK_STREAM:
            return False
        own = _port_or_path(connection.getsockname())
        try:
            peer = _port_or_path(connection.getpeername())
        except OSError:
            if is_read:
                self._own_servers.add(own)
            return not is_read  # a socket without a peer is either listening or still connecting
        return bool(peer) and self._own_servers.isdisjoint((own, peer))  # the ends of a socket pair have no names


def _port_or_path(address: object) -> object:
    return address[1] if isinstance(address, tuple) else address
