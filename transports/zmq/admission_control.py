"""Admission control of a listener: it closes connections that do not identify themselves or that flood it.

libzmq has no call that closes one connection of a bound socket, and would keep silent connections for ever. But it
reports each connection's descriptor on connect, on disconnect and with each message. Shutting that descriptor down ends
the connection as if the peer had closed it.

A descriptor may have been reused by the time it is checked. So only connections of this listener are shut down. At
worst, another of its peers has to dial again.
"""

import asyncio
import resource
from collections.abc import Callable
from typing import Final

import zmq

from fdn.transports.endpoint import Endpoint
from fdn.transports.limits import Limits
from fdn.transports.zmq.unread_limit import shut_down_connection

__all__ = ("ListenerAdmission",)

# the checks within `introduction_s`; the last closes a connection that is still unidentified
_CHECKS: Final = 4
# the last descriptors below the process's limit are refused, so that stores can open files
_SPARE_DESCRIPTORS: Final = 16


class ListenerAdmission:
    """The admission control of one listener.

    Args:
        endpoint: Where the listener is bound.
        limits: Provides `introduction_s`, `strangers_max` and `flood_per_s`.
        catch_up: Delivers all pending monitor events to `on_event`.
        is_full: Returns whether new connections must be refused.

    Attributes:
        rejected: The number of connections that were closed, since the start.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        endpoint: str,
        limits: Limits,
        catch_up: Callable[[], None],
        is_full: Callable[[], bool] = lambda: False,
    ) -> None:
        where = Endpoint.parse(endpoint)
        # the listener's own path or port, by which its connections are recognised
        self._here = where.host if where.scheme == "ipc" else where.port
        self._loop = loop
        self._check_interval_s = limits.introduction_s / _CHECKS
        self._unidentified_max = limits.strangers_max
        self._catch_up = catch_up
        self._is_full = is_full
        self._unidentified: dict[int, int] = {}  # descriptor -> checks that found it unidentified; oldest first
        self._descriptors: dict[bytes, int] = {}  # routing id -> descriptor, of identified connections
        self._sources: dict[int, bytes] = {}  # the inverse of `_descriptors`
        self._without_descriptor: set[bytes] = set()  # routing ids of peers whose descriptor libzmq does not report
        self._timer: asyncio.TimerHandle | None = None
        self._flood_per_s = limits.flood_per_s
        self._unexpected: dict[bytes, int] = {}  # unexpected messages in this second, by routing id
        self._second_ends = 0.0
        self.rejected = 0

    @property
    def unidentified(self) -> int:
        """The number of connections that have not identified themselves."""
        return len(self._unidentified)

    def on_event(self, event: int, descriptor: int) -> None:
        """Process an event of the listener's socket monitor: track, refuse or forget a connection."""
        if event == zmq.EVENT_ACCEPTED:
            # descriptors are allocated lowest first, so a high number means that few are left
            if self._is_full() or 0 < resource.getrlimit(resource.RLIMIT_NOFILE)[0] - descriptor <= _SPARE_DESCRIPTORS:
                self._shut(descriptor)
                return
            if len(self._unidentified) >= self._unidentified_max:
                # An honest peer identifies itself quickly, so drop the oldest.
                self._reject(next(iter(self._unidentified)))
            self._start_timeout(descriptor)
        elif event == zmq.EVENT_DISCONNECTED:
            self._unidentified.pop(descriptor, None)
            # `b""` is no routing id, so nothing is removed for an unidentified connection
            self._descriptors.pop(self._sources.pop(descriptor, b""), None)
            if not self._unidentified:
                # their connections were tracked as unidentified, so all of them have ended
                self._without_descriptor.clear()

    def admit(self, source: bytes, descriptor: int | None) -> None:
        """Keep a connection that has identified itself. Without a descriptor, it may be any unidentified connection."""
        self._catch_up()  # the message may have overtaken the connect event, or the end of the descriptor's last user
        if descriptor is None:
            self._without_descriptor.add(source)
            return
        self._unidentified.pop(descriptor, None)
        # A connection's last message may be read after its descriptor was reused.
        self._descriptors.pop(self._sources.get(descriptor, b""), None)
        self._descriptors[source], self._sources[descriptor] = descriptor, source

    def descriptor(self, source: bytes) -> int | None:
        """Return the descriptor of an identified connection, or None if it is unknown."""
        return self._descriptors.get(source)

    def expel(self, source: bytes) -> None:
        """Mark a connection as unidentified again. It gets time to read our goodbye or to identify itself anew."""
        self._catch_up()
        self._without_descriptor.discard(source)
        descriptor = self._descriptors.pop(source, None)
        if descriptor is not None:
            del self._sources[descriptor]
            self._start_timeout(descriptor)

    def count_unexpected(self, source: bytes, messages: int) -> bool:
        """Count messages against this connection's flood limit. Return whether the connection must be closed."""
        now = self._loop.time()
        if now >= self._second_ends:
            self._second_ends = now + 1
            self._unexpected.clear()
        sum_ = self._unexpected[source] = self._unexpected.get(source, 0) + messages
        return sum_ > self._flood_per_s >= sum_ - messages  # true only once, although queued messages keep arriving

    def hang_up(self, descriptor: int | None) -> str:
        """Close a connection at once. Return the peer's address as text, or nothing if it is unknown."""
        if descriptor is None:
            return ""
        self._unidentified.pop(descriptor, None)
        return self._shut(descriptor)

    def close(self) -> None:
        """Stop the periodic checks. Idempotent."""
        self._unidentified.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start_timeout(self, descriptor: int) -> None:
        """Track a connection as unidentified, and start its timeout."""
        self._unidentified.pop(descriptor, None)
        # removed first, so that it counts as the newest
        self._unidentified[descriptor] = 0
        if self._timer is None:
            self._timer = self._loop.call_later(self._check_interval_s, self._check_timeouts)

    def _check_timeouts(self) -> None:
        """Close the connections that stayed unidentified for `introduction_s`.

        None is closed while an identified peer has no descriptor, because any of the connections may be that peer's.
        """
        # Count checks, not seconds: a stalled loop reads nothing, so no peer could identify itself meanwhile.
        self._timer = None
        for descriptor, checks in [] if self._without_descriptor else list(self._unidentified.items()):
            if checks + 1 >= _CHECKS:
                self._reject(descriptor)
            else:
                self._unidentified[descriptor] = checks + 1
        if self._unidentified:
            self._timer = self._loop.call_later(self._check_interval_s, self._check_timeouts)

    def _reject(self, descriptor: int) -> None:
        del self._unidentified[descriptor]
        self._shut(descriptor)

    def _shut(self, descriptor: int) -> str:
        peer_address = shut_down_connection(descriptor, self._here)
        # an empty address means that no connection was shut down
        self.rejected += peer_address != ""
        return peer_address
