"""A limit on the memory of data that connections have received and the loop has not read yet.

libzmq receives whatever a peer sends, as fast as it can, and its queues can have no limit (see `make_socket`). Credit
bounds what honest peers have in flight. A hostile peer can send more than is read in three ways. It can send while the
loop is stalled or slow. It can send one endless message, which the loop never sees. Or it can send a little on each of
many connections.

The kernel counts the bytes that each TCP connection has received, and any thread can read that count. The transport
counts the bytes that it has read. The difference is in this process's memory. Past one limit for the whole transport,
the connections that hold the most are closed. Their data stays until it is read, so closing frees nothing and only ends
the growth. New connections are refused while the limit is exceeded. The thread of `fdn.transports.zmq.unread_watchdog`
runs the checks.

The limit works only for TCP on Linux: the kernel does not count the bytes of ipc.
Without keys, it misses a connection that ends between two checks, and a peer older than ZMTP 3 can hide an unfinished
message.
"""

import collections
import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from fdn.transports.endpoint import Endpoint
from fdn.transports.parcel import Buffer

__all__ = (
    "ConnectionTally",
    "ListenerTallies",
    "Traffic",
    "UnreadLimit",
    "acknowledged_bytes",
    "borrowed_socket",
    "received_bytes",
    "resident",
    "shut_down_connection",
    "traffic",
)

Traffic = Mapping[int, Mapping[int, tuple[str, int]]]
"""This process's TCP connections: local port -> descriptor -> (local address, bytes received so far)."""

_DESCRIPTORS: Final = "/proc/self/fd"
_PAGE_OCTETS: Final = os.sysconf("SC_PAGE_SIZE")
_TCP_INFO: Final = getattr(socket, "TCP_INFO", 0)
_ACKED: Final = struct.Struct("=120xQ")  # tcpi_bytes_acked
_RECEIVED: Final = struct.Struct("=128xQ")  # tcpi_bytes_received
_CURVE_OCTETS: Final = 33  # CURVE's overhead on each frame
_GREETING_OCTETS: Final = 4096  # the most that a ZMTP handshake takes
_PING_BYTES_PER_S: Final = 128  # the most bytes of heartbeats in a second; they never reach the reader
_FRAME_MEMORY: Final = 128  # libzmq's memory for each frame, beside its content
_ENDED_MAX: Final = 1024  # ended connections that are remembered, because their data may still be unread
_ENDED_S: Final = 300.0  # by then an ended connection's data has been read: the reading thread itself reports the ends
# the closed connections hold this multiple of the excess, so growth ends a third above the limit
_EXCESS_FACTOR: Final = 4


class ConnectionTally:
    """The received and read bytes of one connection.

    Args:
        with_keys: Whether the connection is encrypted.
        now: The time, in seconds.

    Attributes:
        source: The connection's routing id; empty until its first message is read.
        received: The bytes received, as of the last check.
        ended_at: When the connection ended, once it has.
    """

    __slots__ = ("_frame_overhead", "_frames", "_read", "_since", "ended_at", "received", "source")

    def __init__(self, with_keys: bool, now: float) -> None:
        self.source = b""
        self.received = 0
        self.ended_at = now
        self._frame_overhead = _CURVE_OCTETS if with_keys else 0
        self._since = now
        # the frames and the wire bytes that were read
        self._frames = self._read = 0

    def on_read(self, frame: Buffer, attachments: Sequence[Buffer] = ()) -> None:
        """Count a message that was read, with the overhead of ZMTP and CURVE on each frame."""
        size = len(frame) + self._frame_overhead
        # ZMTP's frame header: a flags byte, and a length of 1 or 8 bytes
        self._read += size + (2 if size < 256 else 9)
        self._frames += 1
        for each in attachments:
            self.on_read(each)

    def unread_bytes(self, now: float) -> int:
        """Estimate the memory of the unread data, assuming frames as large as the earlier ones."""
        octets = self.received - self._read - _GREETING_OCTETS - int((now - self._since) * _PING_BYTES_PER_S)
        if octets <= 0:
            return 0
        return octets + (octets * self._frames * _FRAME_MEMORY // self._read if self._read else 0)


class ListenerTallies:
    """The tallies of one listener's connections.

    Any thread may call `measure`; only the reading thread may call the rest.

    Args:
        endpoint: Where the listener is bound.
        with_keys: Whether the connections are encrypted.
        now: Returns the time, in seconds.

    Attributes:
        of: Returns the tally of a routing id, or None.
    """

    def __init__(self, endpoint: str, with_keys: bool, now: Callable[[], float]) -> None:
        self._where = Endpoint.parse(endpoint)
        self._with_keys = with_keys
        self._now = now
        self._open: dict[int, ConnectionTally] = {}  # by descriptor
        self._of: dict[bytes, ConnectionTally] = {}  # by routing id
        self._ended: collections.deque[ConnectionTally] = collections.deque()
        self._has_untracked_peer = False  # a peer has no descriptor, so any silent connection may be that peer's
        self.of = self._of.get

    def begin(self, source: bytes, descriptor: int | None) -> ConnectionTally:
        """Link a routing id to its connection's tally, and return the tally.

        Call it for the first message that is read.
        """
        tally = None if descriptor is None else self._open.get(descriptor)
        # a tally with a source belongs to an earlier connection with this descriptor
        if tally is None or tally.source:
            tally = ConnectionTally(self._with_keys, self._now())
            if descriptor is None:
                self._has_untracked_peer = True
            else:
                self._open[descriptor] = tally
        tally.source = source
        self._of[source] = tally
        return tally

    def on_ended(self, descriptor: int) -> None:
        """Note that a connection has ended. Its received data can still be read."""
        tally = self._open.pop(descriptor, None)
        if tally is not None:
            now = tally.ended_at = self._now()
            self._ended.append(tally)
            while len(self._ended) > _ENDED_MAX or now - self._ended[0].ended_at > _ENDED_S:
                self._of.pop(self._ended.popleft().source, None)

    def measure(self, found: Traffic, was_empty: bool) -> tuple[dict[int, int], int]:
        """Return the unread bytes of each open connection by descriptor, and the sum for all ended connections.

        Args:
            found: The received bytes of all connections of the process.
            was_empty: Whether the socket was drained at some time since the previous call.
        """
        now = self._now()
        # the received bytes of this listener's connections, by descriptor
        here = {at: octets for at, (host, octets) in found.get(self._where.port, {}).items() if self._is_here(host)}
        for descriptor, octets in here.items():
            tally = self._open.get(descriptor) or self._open.setdefault(
                descriptor, ConnectionTally(self._with_keys, now)
            )
            tally.received = octets
        open_ = tuple(self._open.items())
        ended = [*tuple(self._ended), *(tally for descriptor, tally in open_ if descriptor not in here)]
        if was_empty:  # a message that was incomplete when its connection ended is never read
            for tally in ended:
                tally.received = 0
        waiting = {at: tally.unread_bytes(now) for at, tally in open_ if at in here and self._is_known(tally)}
        return waiting, sum(tally.unread_bytes(now) for tally in ended if self._is_known(tally))

    def _is_known(self, tally: ConnectionTally) -> bool:
        """Return whether a tally can be trusted.

        One without a source may be that of a peer whose reads are not counted here.
        """
        return tally.source != b"" or not self._has_untracked_peer

    def _is_here(self, host: str) -> bool:
        """Return whether this local address is the listener's.

        Another listener may have the same port on another address.
        """
        return host == self._where.host or self._where.is_wildcard or self._where.is_ipv6


class UnreadLimit:
    """Chooses which connections of a transport to close when unread data exceeds the limit.

    Args:
        bytes_max: Limit on the memory of unread data.

    Attributes:
        is_full: Whether the limit is exceeded, so that new connections must be refused.
    """

    def __init__(self, bytes_max: int) -> None:
        self._max = bytes_max
        self._previous_total = 0
        self.is_full = False

    def choose_to_close(self, waiting: Mapping[int, int], ended_bytes: int) -> list[int]:
        """Return the connections to close: the largest first, and only as many as end the growth.

        Args:
            waiting: Unread bytes of each connection, by descriptor.
            ended_bytes: Unread bytes of connections that have ended.
        """
        total = ended_bytes + sum(waiting.values())
        # only growth since the last check counts, because closing a connection frees nothing
        excess = _EXCESS_FACTOR * (total - max(self._max, self._previous_total))
        self._previous_total = total
        self.is_full = total > self._max
        chosen = []
        for descriptor in sorted(waiting, key=waiting.__getitem__, reverse=True):
            if excess <= 0 or not waiting[descriptor]:
                break
            chosen.append(descriptor)
            excess -= waiting[descriptor]
        return chosen


def traffic() -> Traffic:
    """Return the received bytes of every TCP connection of this process that has received any."""
    found: dict[int, dict[int, tuple[str, int]]] = {}
    with contextlib.suppress(OSError):  # no /proc
        for name in os.listdir(_DESCRIPTORS):
            # Skip descriptors that are no sockets, are not connected, or have been closed since.
            with contextlib.suppress(OSError), borrowed_socket(int(name)) as connection:
                received = _read_tcp_info(connection, _RECEIVED)
                if received:  # listening sockets receive nothing
                    host, port, *_ = connection.getsockname()
                    found.setdefault(port, {})[int(name)] = host, received
    return found


def shut_down_connection(descriptor: int, local: object) -> str:
    """Shut down a connection whose local port or path is `local`, as if its peer had closed it.

    Returns:
        The peer's address as text. It is empty if the descriptor is closed, or has another local port or path.
    """
    try:
        with borrowed_socket(descriptor) as connection:
            name, other = connection.getsockname(), connection.getpeername()
            if local != (name if isinstance(name, str) else name[1]):
                return ""
            connection.shutdown(socket.SHUT_RDWR)
    except OSError:
        return ""
    return (other or "this machine") if isinstance(other, str) else f"{other[0]}:{other[1]}"


def received_bytes(descriptor: int, remote_port: int) -> tuple[int, int] | None:
    """Return the local port and received bytes of a connection to the remote port `remote_port`; else None."""
    if descriptor < 0:
        return None
    try:
        with borrowed_socket(descriptor) as connection:
            received = _read_tcp_info(connection, _RECEIVED)
            if received is None or connection.getpeername()[1] != remote_port:
                return None
            return connection.getsockname()[1], received
    except OSError:
        return None


def acknowledged_bytes(descriptor: int) -> int | None:
    """Return the bytes that a TCP connection's peer has acknowledged, or None if the kernel does not count them.

    gVisor reports 0 for every counter. A real counter is above 0 after ZeroMQ's handshake.
    """
    try:
        with borrowed_socket(descriptor) as connection:
            return _read_tcp_info(connection, _ACKED) or None
    except OSError:
        return None


def _read_tcp_info(connection: socket.socket, field: struct.Struct) -> int | None:
    if connection.family == socket.AF_UNIX:
        return None
    try:
        number: int = field.unpack(connection.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, field.size))[0]
    except OSError, struct.error:
        return None
    return number


@contextlib.contextmanager
def borrowed_socket(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a descriptor that other code owns in a socket object, and leave it open.

    Raises:
        OSError: The descriptor is no socket, or was closed.
    """
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()


def resident() -> int:
    """Return the resident memory of this process in bytes; 0 if the system does not report it."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) * _PAGE_OCTETS
    except OSError:
        return 0
