"""Tracks the TCP and ipc connections of one bridge socket, from the events of libzmq's monitor.

It works around two gaps of libzmq:

- A wrong socket type shows only as a connection that ends before its handshake. The bridge logs that as a failed
  handshake.
- libzmq never dials again after a protocol error, which shows as a disconnection that no retry follows. The bridge then
  dials again itself. A program that connects gives up likewise, and needs a restart.
"""

import asyncio
import contextlib
import os
import select
import socket
from collections.abc import Callable, Iterator
from typing import Final

import zmq

from fdn.bridge.bridge_end import BridgeEnd
from fdn.transports.channel import Channel
from fdn.transports.zmq.monitor import Monitor
from fdn.transports.zmq.reactor import Reactor
from fdn.values.backoff import Backoff

__all__ = ("BROKEN_PROTOCOL", "ProgramConnections", "borrowed")

BROKEN_PROTOCOL: Final = "%s broke the protocol, as with a frame above 64 MiB; the bridge dials again"
# an older connection counts as past its handshake, even if libzmq reports none, as for ZMTP 2.0
_HANDSHAKE_S: Final = 5.0
_HANDSHAKE_EVENT_WAIT_S: Final = 0.5  # the wait for other connections' handshake events, which name no descriptor
_REDIAL: Final = Backoff(0.25, 2.0)
_CAUSES: Final[dict[int, str]] = {
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "the program's CURVE settings or protocol differ from the bridge's",
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "a key is refused; list the bridge's public key at the program, and check keys=",
}


class ProgramConnections(dict[int, float]):
    """The opening time of each connection, by descriptor. The handshake may be unfinished.

    Args:
        refresh: Called after each operation on `watched`, because an operation may consume its descriptor's edge.
        dials: Whether `watched` itself connects to the programs.

    Attributes:
        dialled: With `connect=`, the address of each connection.
        on_disconnect: Callbacks that get the descriptor and the opening time of a connection that has ended.
    """

    def __init__(
        self,
        end: BridgeEnd,
        watched: "zmq.Socket[bytes]",
        reactor: Reactor,
        refresh: Callable[[], None],
        *,
        dials: bool,
    ) -> None:
        super().__init__()
        self.on_disconnect: list[Callable[[int, float], None]] = []
        self.dialled: dict[int, str] = {}
        self._end = end
        self._watched = watched
        self._refresh = refresh
        self._dials = dials
        self._admitted = 0  # the number of connections that have finished their handshake
        self._suspected = 0  # the number of ended connections that seem to have failed their handshake
        self._cause = ""
        self._failures = 0
        # The timers of pending redials. Their backoff grows with `_failures`, which a successful handshake resets.
        self._redials: dict[str, asyncio.TimerHandle] = {}  # by address
        self._monitor = Monitor(reactor, watched, Channel.DATA, self._on_event, zmq.EVENT_CONNECT_RETRIED)

    def catch_up(self) -> None:
        """Process all monitor events that have happened so far."""
        self._monitor.catch_up()

    def congested(self) -> set[int]:
        """Return the connections whose kernel buffer is full. Only their messages wait in ZeroMQ's queue."""
        poll = select.poll()
        for descriptor in self:
            poll.register(descriptor, select.POLLOUT)
        # A connection with an error or a hang-up reports further bits, and so counts as congested too.
        return self.keys() - {descriptor for descriptor, events in poll.poll(0) if events == select.POLLOUT}

    def disconnect_all(self) -> None:
        """End all connections. ZeroMQ connects again, but a frozen program finishes no handshake."""
        self.catch_up()
        for descriptor in self:
            with contextlib.suppress(OSError), borrowed(descriptor) as connection:
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Stop watching."""
        self._monitor.close()
        for timer in self._redials.values():
            timer.cancel()

    def _on_event(self, event: int, value: int) -> None:
        """Handle one monitor event. For a connection's start or end, `value` is its descriptor."""
        if event in (zmq.EVENT_ACCEPTED, zmq.EVENT_CONNECTED):
            self[value] = self._end.loop.time()
            if event == zmq.EVENT_CONNECTED:
                self.dialled[value] = os.fsdecode(self._monitor.endpoint)
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._failures = 0
            if self._admitted < len(self):
                self._admitted += 1
            elif self._suspected:  # so the connection that has ended had finished its handshake
                self._suspected -= 1
        elif event in _CAUSES:
            self._cause = _CAUSES[event]
        elif event == zmq.EVENT_DISCONNECTED and value in self:
            self._on_disconnected(value)
        elif event == zmq.EVENT_CONNECT_RETRIED:
            # libzmq retries this address by itself, so the bridge need not.
            for address in self._dialled() & self._redials.keys():
                self._redials.pop(address).cancel()
        self._end.changed.set()

    def _on_disconnected(self, descriptor: int) -> None:
        loop = self._end.loop
        opened_at = self.pop(descriptor)
        self.dialled.pop(descriptor, None)
        # Handshake events name no connection, so this counts them. If the remaining connections can account for all
        # finished handshakes, a young connection that has ended may have failed its own.
        is_suspect = self._admitted <= len(self) and loop.time() - opened_at < _HANDSHAKE_S
        self._admitted = min(self._admitted, len(self))
        if is_suspect:
            self._suspected += 1
            loop.call_later(_HANDSHAKE_EVENT_WAIT_S, self._report_handshake)
        for address in self._dialled() - self._redials.keys():
            self._failures += 1
            self._redials[address] = loop.call_later(_REDIAL.delay_s(self._failures), self._redial, address, is_suspect)
        for callback in self.on_disconnect:
            callback(descriptor, opened_at)

    def _report_handshake(self) -> None:
        """Warn of a suspected handshake failure, unless a late success has cleared it.

        `_cause` is libzmq's reason, if any.
        """
        if self._suspected and not self._watched.closed:
            self._suspected -= 1
            kind = self._end.options.kind
            cause = self._cause or f"check the CURVE keys, and that the program's own socket is a {kind.upper()}"
            self._end.warn("a handshake has failed: %s", cause)
            self._cause = ""

    def _dialled(self) -> set[str]:
        """Return the dialled address of the present event. libzmq may have replaced a host name in the event."""
        if not self._dials:
            return set()
        reported = self._monitor.endpoint.decode(errors="replace")
        if reported in self._end.addresses:
            return {reported}
        # Fall back to the addresses with the same port.
        return {it for it in self._end.addresses if it.rpartition(":")[2] == reported.rpartition(":")[2]}

    def _redial(self, address: str, has_failed_handshake: bool) -> None:
        """Dial an address again, unless libzmq has retried it meanwhile."""
        self.catch_up()
        if self._redials.pop(address, None) is None:
            return
        # No connection is left, but messages are unread. A disconnection would discard them, so wait.
        if not self and self._watched.poll(0):
            self._redials[address] = self._end.loop.call_later(
                _HANDSHAKE_EVENT_WAIT_S, self._redial, address, has_failed_handshake
            )
        else:
            if not has_failed_handshake:
                self._end.warn(BROKEN_PROTOCOL, address)
            with contextlib.suppress(zmq.ZMQError):
                self._watched.disconnect(address)
            self._watched.connect(address)
        self._refresh()


@contextlib.contextmanager
def borrowed(descriptor: int) -> Iterator[socket.socket]:
    """Yield a socket object for one of libzmq's descriptors, which stays open."""
    with socket.socket(fileno=os.dup(descriptor)) as connection:
        yield connection
