"""A limit on the memory of data that connections have received and the loop has not read yet.

libzmq takes in whatever a peer sends, as fast as it can, and its queues can have no limit (see `make_socket`). Credit
bounds what honest peers have under way. A hostile one sends more than is read: while the loop stands still or has a
long way round; in a message that never ends, of which we see nothing; or over many connections, little by each.

The kernel counts the octets that each TCP connection has received, and any thread can read that count. The transport
counts the octets that it has read. The difference is in this process's memory. Past one limit for the whole transport,
the connections that hold the most are closed. Their data stays until it is read, so closing frees nothing and only ends
the growth. New connections are refused until there is room.

The limit works only for TCP on Linux: the kernel does not count the octets of ipc.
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

__all__ = ("Tallies", "Tally", "Traffic", "Unread", "borrowed", "brought", "resident", "shut", "tcp_info", "traffic")

Traffic = Mapping[int, Mapping[int, tuple[str, int]]]
"""Of this process's TCP connections: port at this end -> descriptor -> (address there, octets received so far)."""

_DESCRIPTORS: Final = "/proc/self/fd"
_PAGE_OCTETS: Final = os.sysconf("SC_PAGE_SIZE")
_TCP_INFO: Final = getattr(socket, "TCP_INFO", 0)
_RECEIVED: Final = struct.Struct("=128xQ")  # tcpi_bytes_received
_CURVE_OCTETS: Final = 33  # that it adds to each frame
_GREETING_OCTETS: Final = 4096  # of a ZMTP handshake, at most
_PINGS_PER_S: Final = 128  # octets of heartbeats, at most; they never reach the reader
_FRAME_MEMORY: Final = 128  # that libzmq takes for each, beside its octets
_ENDED_MAX: Final = 1024  # connections that have ended, of which something may still be read
_ENDED_S: Final = 300.0  # after which all of it has been read: the reading thread itself reports the ends
_HASTE: Final = 4  # the closed connections hold this multiple of the excess, so growth ends a third above the limit


class Tally:
    """The received and read octets of one connection.

    Args:
        with_keys: Whether it is encrypted.
        now: The time, in seconds.

    Attributes:
        source: Its routing id; empty until something of it was read.
        brought: Octets received, as of the last check.
        ended_at: When the connection ended, once it has.
    """

    __slots__ = ("_around", "_frames", "_read", "_since", "brought", "ended_at", "source")

    def __init__(self, with_keys: bool, now: float) -> None:
        self.source = b""
        self.brought = 0
        self.ended_at = now
        self._around = _CURVE_OCTETS if with_keys else 0
        self._since = now
        self._frames = self._read = 0

    def on_read(self, frame: Buffer, attachments: Sequence[Buffer] = ()) -> None:
        """A message was read."""
        size = len(frame) + self._around
        self._read += size + (2 if size < 256 else 9)
        self._frames += 1
        for each in attachments:
            self.on_read(each)

    def waiting(self, now: float) -> int:
        """Estimate the memory of the unread data, assuming frames as large as the earlier ones."""
        octets = self.brought - self._read - _GREETING_OCTETS - int((now - self._since) * _PINGS_PER_S)
        if octets <= 0:
            return 0
        return octets + (octets * self._frames * _FRAME_MEMORY // self._read if self._read else 0)


class Tallies:
    """The tallies of one listener's connections. Any thread may call `look`; only the reading thread may call the rest.

    Args:
        endpoint: Where it is bound.
        with_keys: Whether they are encrypted.
        now: Tells the time, in seconds.
    """

    def __init__(self, endpoint: str, with_keys: bool, now: Callable[[], float]) -> None:
        self._where = Endpoint.parse(endpoint)
        self._with_keys = with_keys
        self._now = now
        self._open: dict[int, Tally] = {}  # by descriptor
        self._of: dict[bytes, Tally] = {}  # by routing id
        self._ended: collections.deque[Tally] = collections.deque()
        self._is_blind = False  # a peer has no descriptor, so any silent connection may be that peer's
        self.of = self._of.get

    def begin(self, source: bytes, descriptor: int | None) -> Tally:
        """The first message of a connection was read."""
        tally = None if descriptor is None else self._open.get(descriptor)
        if tally is None or tally.source:
            tally = Tally(self._with_keys, self._now())
            if descriptor is None:
                self._is_blind = True
            else:
                self._open[descriptor] = tally
        tally.source = source
        self._of[source] = tally
        return tally

    def on_ended(self, descriptor: int) -> None:
        """A connection has ended. What it has brought can still be read."""
        tally = self._open.pop(descriptor, None)
        if tally is not None:
            now = tally.ended_at = self._now()
            self._ended.append(tally)
            while len(self._ended) > _ENDED_MAX or now - self._ended[0].ended_at > _ENDED_S:
                self._of.pop(self._ended.popleft().source, None)

    def look(self, found: Traffic, was_empty: bool) -> tuple[dict[int, int], int]:
        """What waits of each connection, by descriptor, and of all those that have ended.

        Args:
            found: What all connections have brought.
            was_empty: Whether nothing at all waited at some time since the last look.
        """
        now = self._now()
        here = {at: octets for at, (host, octets) in found.get(self._where.port, {}).items() if self._is_here(host)}
        for descriptor, octets in here.items():
            tally = self._open.get(descriptor) or self._open.setdefault(descriptor, Tally(self._with_keys, now))
            tally.brought = octets
        open_ = tuple(self._open.items())
        ended = [*tuple(self._ended), *(tally for descriptor, tally in open_ if descriptor not in here)]
        if was_empty:  # a message that was not whole when its connection ended is never read
            for tally in ended:
                tally.brought = 0
        waiting = {at: tally.waiting(now) for at, tally in open_ if at in here and self._is_known(tally)}
        return waiting, sum(tally.waiting(now) for tally in ended if self._is_known(tally))

    def _is_known(self, tally: Tally) -> bool:
        return tally.source != b"" or not self._is_blind

    def _is_here(self, host: str) -> bool:
        """Whether a connection to this address is ours; another listener may have the same port at another."""
        return host == self._where.host or self._where.is_wildcard or self._where.is_ipv6


class Unread:
    """Chooses which connections of a transport to close when unread data exceeds the limit.

    Args:
        bytes_max: Limit on the memory of unread data.

    Attributes:
        is_full: Whether the limit is exceeded, so that new connections must be refused.
    """

    def __init__(self, bytes_max: int) -> None:
        self._max = bytes_max
        self._had = 0
        self.is_full = False

    def flooding(self, waiting: Mapping[int, int], left: int) -> list[int]:
        """Return the connections to close: the largest first, and only as many as end the growth.

        Args:
            waiting: Unread bytes of each connection, by descriptor.
            left: Unread bytes of connections that have ended.
        """
        total = left + sum(waiting.values())
        excess = _HASTE * (total - max(self._max, self._had))
        self._had = total
        self.is_full = total > self._max
        chosen = []
        for descriptor in sorted(waiting, key=waiting.__getitem__, reverse=True):
            if excess <= 0 or not waiting[descriptor]:
                break
            chosen.append(descriptor)
            excess -= waiting[descriptor]
        return chosen


def traffic() -> Traffic:
    """Look at all connections of this process that have brought anything."""
    found: dict[int, dict[int, tuple[str, int]]] = {}
    with contextlib.suppress(OSError):  # no /proc
        for name in os.listdir(_DESCRIPTORS):
            # Others are no sockets, or not connected, or closed since.
            with contextlib.suppress(OSError), borrowed(int(name)) as connection:
                received = _ask(connection, _RECEIVED)
                if received:  # those that listen receive nothing
                    host, port, *_ = connection.getsockname()
                    found.setdefault(port, {})[int(name)] = host, received
    return found


def shut(descriptor: int, here: object) -> str:
    """End a connection of the listener at this port or path, as if its peer had closed it.

    Returns:
        The address of the other end, for people; nothing if it is no connection of that listener, or has gone.
    """
    try:
        with borrowed(descriptor) as connection:
            name, other = connection.getsockname(), connection.getpeername()
            if here != (name if isinstance(name, str) else name[1]):
                return ""
            connection.shutdown(socket.SHUT_RDWR)
    except OSError:
        return ""
    return (other or "this machine") if isinstance(other, str) else f"{other[0]}:{other[1]}"


def brought(descriptor: int, there: int) -> tuple[int, int] | None:
    """Of a connection to this port: (port at this end, octets received); None if there is none of that number."""
    if descriptor < 0:
        return None
    try:
        with borrowed(descriptor) as connection:
            received = _ask(connection, _RECEIVED)
            if received is None or connection.getpeername()[1] != there:
                return None
            return connection.getsockname()[1], received
    except OSError:
        return None


def tcp_info(descriptor: int, field: struct.Struct) -> int | None:
    """One number of what the system knows of a TCP connection; None if it is none, or not known here."""
    try:
        with borrowed(descriptor) as connection:
            return _ask(connection, field)
    except OSError:
        return None


def _ask(connection: socket.socket, field: struct.Struct) -> int | None:
    if connection.family == socket.AF_UNIX:
        return None
    try:
        number: int = field.unpack(connection.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, field.size))[0]
    except (OSError, struct.error):
        return None
    return number


@contextlib.contextmanager
def borrowed(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a descriptor that other code owns in a socket object, and leave it open.

    Raises:
        OSError: It is none, or was closed.
    """
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()


def resident() -> int:
    """Octets of memory that this process has; 0 if the system does not tell."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) * _PAGE_OCTETS
    except OSError:
        return 0
