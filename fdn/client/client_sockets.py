"""A client's ZeroMQ sockets: they carry out the core's effects, and pass received frames to the core.

Both drivers use this module, and do the waiting themselves. Only `close`, and the probe that explains a failed CURVE
handshake, block for a moment.

A ZeroMQ socket's descriptor is edge-triggered, so the socket's state is read again after every drain and every send.
Each such reading is a system call, so a wake-up checks only the socket whose descriptor has caused it.
"""

import contextlib
import itertools
import os
import struct
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, cast

import zmq

from fdn.client.codec import LARGE_FRAME_BYTES
from fdn.client.connection import (
    PROBE,
    SILENCE_S,
    UNACKNOWLEDGED_S,
    ClientConnection,
    CloseSocket,
    DrainSockets,
    LogNotice,
    OpenSocket,
    SetAside,
)
from fdn.client.core import CancelJob, Core, Effect, StartJob
from fdn.client.next_node import host_name, is_remote
from fdn.errors import Denied, Error, Unreachable
from fdn.transports.descriptors import require_descriptors

if TYPE_CHECKING:
    import socket

    from fdn.client.client_keys import ClientKeys
    from fdn.client.name_lookup import NameLookup
    from fdn.transports.chunk_window import ChunkWindow

__all__ = ("ClientSockets",)

_MESSAGES_MAX: Final = 256  # read from one socket in one `pump`, so that a flood cannot starve other work
# Plain integers, because an operation on pyzmq's flags costs as much as a system call.
_POLLIN: Final = int(zmq.POLLIN)
_POLLOUT: Final = int(zmq.POLLOUT)
_NOBLOCK: Final = int(zmq.NOBLOCK)
# events before calls: a task waits for its call, so its events were queued first
_SEND_ORDER: Final = ("coordination", "events", "data", PROBE)
# The time limit of the handshake in `_lacks_keys`.
_PROBE_MS: Final = 500
_BYTES_ACKED: Final = struct.Struct("=120xQ")  # `tcpi_bytes_acked` in the kernel's `TCP_INFO`
# How long a closed socket may still send its BYE.
_LINGER_MS: Final = 250
# The reconnect interval that means "never". libzmq's own value, -1, closes the whole endpoint with its connection. That
# would discard the unread messages, such as the last reply of a stopping node.
_NEVER_MS: Final = 60 * 60 * 1000
# Without reconnects, libzmq reports a refused connection as CLOSED, and a lost one as DISCONNECTED.
_LOST: Final = zmq.EVENT_CLOSED | zmq.EVENT_DISCONNECTED
_MONITOR_EVENT: Final = struct.Struct("=Hi")  # the first frame of a monitor's message: the event and its value
_STALE_S: Final = 0.25  # less than a stopping node waits for a silent client
_HEARTBEAT_MS: Final = 1000
_ROUND_TRIP_US: Final = struct.Struct("=68xI")  # tcpi_rtt
_PATH: Final = struct.Struct("=120xQ20xI")  # tcpi_bytes_acked and _min_rtt
_KEYS_AT_ONCE: Final = 8  # node keys that are tried in parallel; each wrong one would cost four round trips
_KEEPALIVE_S: Final = 5
# The open contexts and sockets. The collector must not finalize them with a dropped client, which still says goodbye.
_in_use: set[object] = set()


class _ChannelSocket:
    """One channel's DEALER socket, and the monitor that reports the events of its connection."""

    def __init__(
        self, context: "zmq.Context[zmq.Socket[bytes]]", channel: str, endpoint: str, keys: "ClientKeys | None"
    ) -> None:
        self.socket = context.socket(zmq.DEALER)
        self.socket.linger = 0
        # the core must learn of a lost connection, so libzmq must not redial silently
        self.socket.reconnect_ivl = _NEVER_MS
        # libzmq 4.3.5 aborts the process if a connection breaks while its local queue is full and a heartbeat is due or
        # queued. So `coordination` has heartbeats and an unbounded receive queue. The other channels, whose queues a
        # slow reader may fill, have no heartbeats. The kernel watches them, with keep-alive probes and a limit on
        # retransmission.
        if channel == "coordination":
            self.socket.rcvhwm = 0
            self.socket.heartbeat_ivl = _HEARTBEAT_MS
            self.socket.heartbeat_timeout = SILENCE_S * 1000
        else:
            self.socket.tcp_keepalive = 1
            self.socket.tcp_keepalive_idle = self.socket.tcp_keepalive_intvl = _KEEPALIVE_S
            self.socket.tcp_keepalive_cnt = UNACKNOWLEDGED_S // _KEEPALIVE_S - 1
            self.socket.tcp_maxrt = UNACKNOWLEDGED_S * 1000
        self.socket.ipv6 = "[" in endpoint
        self.monitor = self.socket.get_monitor_socket(_LOST | zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_CONNECTED)
        self.endpoint = endpoint
        self.key: bytes | None = None  # the public key that the node must have in this attempt
        self.other_keys: list[bytes] = []  # the authorised node keys that are still untried
        self.rivals: list[_ChannelSocket] = []  # unwatched sockets that try the next node keys meanwhile
        self.first_frame: bytes | None = None  # the first sent frame, the HELLO, which is sent again for each key
        self.former_pairs = keys.former if keys else []  # the client's own untried key pairs
        if keys is not None:
            self.socket.curve_publickey, self.socket.curve_secretkey = keys.public, keys.secret
        # Whether the socket has refused a frame, and has not become writable since.
        self.is_full = False
        self._connection = -1  # libzmq's descriptor of the TCP connection
        self._window: ChunkWindow | None = None
        self.descriptors = (int(self.socket.getsockopt(zmq.FD)), int(self.monitor.getsockopt(zmq.FD)))
        _in_use.add(self)

    def connect(self) -> None:
        """Connect, with the next untried node key if the client uses CURVE.

        Raises:
            zmq.ZMQError: The address is invalid.
        """
        if self.other_keys:
            self.key = self.other_keys.pop(0)
            self.socket.curve_serverkey = self.key
        self.socket.connect(self.endpoint)

    def events(self) -> int:
        """Return the socket's `zmq.EVENTS`: whether it is readable and writable."""
        return _events(self.socket)

    def receive(self) -> tuple[bytes | memoryview, Sequence[bytes]]:
        """Return the next message's batch frame and attachments; there must be one. A large frame is not copied."""
        first = self.socket.recv(_NOBLOCK, copy=False)
        frame = first.bytes if len(first) <= LARGE_FRAME_BYTES else first.buffer.toreadonly()
        return frame, self.socket.recv_multipart(_NOBLOCK) if first.more else ()

    @property
    def has_monitor_event(self) -> bool:
        """Whether the monitor has an event: the connection was accepted, refused or lost.

        `next_monitor_event` reads it.
        """
        return bool(_events(self.monitor) & _POLLIN)

    def next_monitor_event(self) -> int:
        """Take the monitor's next event, and return it. There must be one."""
        event, value = _MONITOR_EVENT.unpack(self.monitor.recv_multipart(zmq.NOBLOCK)[0])
        self._connection = value if event == zmq.EVENT_CONNECTED else -1
        return int(event)

    def acknowledged_bytes(self) -> int:
        """Return the bytes that the node's kernel has acknowledged, or 0 where this kernel does not tell."""
        return self._tcp_info(_BYTES_ACKED)

    def round_trip_s(self) -> float:
        """Return TCP's round trip to the node, or 0 where this kernel does not tell."""
        return self._tcp_info(_ROUND_TRIP_US) / 1e6

    def leaves_host(self) -> bool:
        """Return whether the node is on another host, and this kernel measures the connection."""
        if sys.platform == "linux" and is_remote(self.endpoint):
            with contextlib.suppress(OSError), self._tcp_connection() as connection:
                return bool(connection.getsockname()[0] != connection.getpeername()[0])
        return False

    def sample_window(self, now: float) -> "ChunkWindow | None":
        """Update and return the window for chunks, or return None if the connection has ended."""
        if self._window is not None and not self._window.needs_sample(now):
            return self._window
        # Imported late, because most clients send no large call. `fdn.transports.zmq` would load the whole transport.
        import fcntl
        import socket
        import termios

        from fdn.transports.chunk_window import ChunkWindow

        # A look at the monitor would consume its edge, and so hide a loss from the driver.
        with contextlib.suppress(OSError, struct.error), self._tcp_connection(checks_monitor=False) as connection:
            acknowledged, least_us = _PATH.unpack(
                connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _PATH.size)
            )
            unacknowledged = int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
            self._window = self._window or ChunkWindow()
            self._window.on_sample(now, least_us / 1e6, acknowledged, unacknowledged)
            return self._window
        return None

    def _tcp_info(self, field: struct.Struct) -> int:
        with contextlib.suppress(OSError, AttributeError, struct.error), self._tcp_connection() as connection:
            import socket

            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.size)
            return int(field.unpack(info)[0])
        return 0

    def discard_unsent(self) -> None:
        """Make `close` reset the TCP connection, which discards its unsent bytes.

        Otherwise the kernel would deliver them when a partition heals, after newer messages of the next connection.
        """
        with contextlib.suppress(OSError), self._tcp_connection() as connection:
            import socket

            # Linger on, with 0 seconds: closing then sends a reset.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def drop_inherited(self) -> None:
        """In a forked child, replace the TCP connection by `/dev/null`. libzmq's objects still own its number."""
        with (
            contextlib.suppress(OSError),
            self._tcp_connection(checks_monitor=False),
            open(os.devnull, "rb") as null,
        ):
            os.dup2(null.fileno(), self._connection, inheritable=False)

    @contextlib.contextmanager
    def _tcp_connection(self, checks_monitor: bool = True) -> "Iterator[socket.socket]":
        """Borrow libzmq's TCP connection. Raise `OSError` if there is none."""
        import socket  # imported late, because it would slow the start of a script

        if self._connection < 0 or (checks_monitor and self.has_monitor_event) or not self.endpoint.startswith("tcp:"):
            raise OSError("no TCP connection")
        connection = socket.socket(fileno=self._connection)
        try:
            # libzmq may just have closed the descriptor, and another socket may have it
            if not self.endpoint.endswith(f":{connection.getpeername()[1]}"):
                raise OSError("another connection")
            yield connection
        finally:
            connection.detach()  # libzmq still owns the descriptor, so Python must not close it

    def close_rivals(self) -> None:
        while self.rivals:
            self.rivals.pop().close()

    def close(self, linger_ms: int = 0) -> None:
        self.close_rivals()
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.socket.close(linger_ms)
        _in_use.discard(self)


class ClientSockets:
    """The sockets of one client.

    Args:
        core: The protocol core, whose effects this object carries out.
        watch: Makes the driver poll a descriptor for reading.
        unwatch: Makes the driver stop polling a descriptor.
        start_jobs: Starts the handlers of some jobs, in order.
        log: Takes each log line, and whether it is a warning. None writes it at once.
        keys: The CURVE credentials, or None for no encryption.
        blocks: Whether the client is the blocking one.
    """

    def __init__(
        self,
        core: Core,
        clock: Callable[[], float],
        *,
        watch: Callable[[int], object],
        unwatch: Callable[[int], object],
        start_jobs: Callable[[Iterable[StartJob]], object],
        cancel_job: Callable[[CancelJob], object],
        log: Callable[[str, bool], object] | None = None,
        keys: "ClientKeys | None" = None,
        blocks: bool = False,
    ) -> None:
        self._core = core
        self._clock = clock
        self._watch = watch
        self._unwatch = unwatch
        self._start_jobs = start_jobs
        self._cancel_job = cancel_job
        self._log = log or _log_notice
        self._keys = keys
        core.connection.on_node_keys = keys.learn if keys else None
        self._blocks = blocks
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None
        connection, probe = core.connection, core.failover.probe_connection
        # By socket name: a channel's name, `PROBE` for the second connection of the partition failover, or a prefix
        # and a channel's name for the connection to a former node.
        self._connections: dict[str, ClientConnection] = dict.fromkeys(connection.links, connection) | {PROBE: probe}
        self._links = connection.links | {PROBE: probe.links["coordination"]}
        self._send_order: tuple[str, ...] = _SEND_ORDER
        self._open: dict[str, _ChannelSocket] = {}
        self._unread: set[str] = set()  # the sockets that must be read again, although their edge is consumed
        self._lookups: dict[str, NameLookup] = {}
        self._is_stale_at = 0.0  # from then on, the sockets are read before the next send
        self._pid = os.getpid()

    def pump(self, readable: Container[int] | None = None) -> bool:
        """Read the sockets, carry out the effects, and send, all without waiting.

        Return True if there is more to read, and the driver must call `pump` again soon.

        Args:
            readable: The descriptors that have woken the driver. None checks all sockets.
        """
        self._is_stale_at = self._clock() + _STALE_S
        if self._lookups:
            self._finish_lookups()
        for name, channel_socket in tuple(self._open.items()):
            # A new socket raises no edge before its first reading. The last descriptor is the monitor's.
            may_be_lost = readable is None or channel_socket.descriptors[-1] in readable or not self._links[name].ready
            # Read before the check for a loss, so that the last replies arrive.
            if may_be_lost or name in self._unread or channel_socket.descriptors[0] in (readable or ()):
                self._read(channel_socket, name)
            if may_be_lost:
                self._check_lost(channel_socket, name)
        return self._send(self._clock())

    def push(self) -> bool:
        """Run the core's timers and effects, and send the queued frames. Return True if a `pump` is due."""
        now = self._clock()
        # The program may have blocked its loop while the node stopped. A message for that node would be lost.
        return self.pump() if now >= self._is_stale_at else self._send(now)

    def _send(self, now: float) -> bool:
        self._core.tick(now)
        self._run_effects()
        for name in self._send_order:
            if (
                (channel_socket := self._open.get(name)) is not None
                and not channel_socket.is_full
                and self._links[name].has_frame
            ):
                self._send_all(channel_socket, name, now)
        return bool(self._unread) and not self._core.reads_paused_until

    @property
    def is_idle(self) -> bool:
        """Whether only `release` is left to do, because no node was reached, or the node is gone for good."""
        return self._context is not None and not self._open and self._core.next_deadline() is None

    @property
    def descriptors(self) -> list[int]:
        """The descriptors that a driver must poll."""
        of_sockets = (descriptor for each in self._open.values() for descriptor in each.descriptors)
        return [*of_sockets, *(lookup.descriptor for lookup in self._lookups.values())]

    def acknowledged_bytes(self) -> int:
        """Return the bytes that the nodes' kernels have acknowledged on the `data` and `events` connections."""
        sockets = (each for name, each in self._open.items() if self._links[name].name != "coordination")
        return sum(each.acknowledged_bytes() for each in sockets if type(each) is _ChannelSocket)

    def release(self) -> "zmq.Context[zmq.Socket[bytes]] | None":
        """Close all sockets, and return the context, if there is one.

        The caller must call the context's `term`, which waits a moment for unsent messages.
        """
        for name in (*self._open, *self._lookups):
            self._close_socket(name, None, _LINGER_MS)
        context, self._context = self._context, None
        _in_use.discard(context)
        return context

    def close(self) -> None:
        """Close all sockets and the context. Wait at most `_LINGER_MS` for unsent messages."""
        if self._pid != os.getpid():
            return  # a forked child owns neither the sockets nor the threads behind them
        context = self.release()
        if context is not None:
            context.term()

    def drop_inherited(self) -> None:
        """In a forked child, release the connections, so that they end when the parent dies."""
        for each in self._open.values():
            if type(each) is _ChannelSocket:
                each.drop_inherited()

    def _read(self, channel_socket: _ChannelSocket, name: str) -> None:
        core, budget = self._core, _MESSAGES_MAX
        while not channel_socket.socket.closed:
            self._unread.add(name)  # stays set if a handler's exception ends this loop
            events = channel_socket.events()
            if events & _POLLOUT:
                channel_socket.is_full = False
            if not events & _POLLIN:
                self._unread.discard(name)
                return
            if not budget or core.reads_paused_until:
                return
            budget -= 1
            self._receive_one(channel_socket, name)

    def _check_lost(self, channel_socket: _ChannelSocket, name: str) -> None:
        """Handle the events of a socket's monitor: an accepted connection, a wrong node key, or a loss."""
        link = self._links[name]
        while not channel_socket.socket.closed and channel_socket.has_monitor_event:
            if (event := channel_socket.next_monitor_event()) == zmq.EVENT_CONNECTED:
                round_trip_s = channel_socket.round_trip_s() if is_remote(channel_socket.endpoint) else 0.0
                link.on_accepted(round_trip_s, self._clock())
                is_paced = link.name != "coordination" and round_trip_s > 0 and channel_socket.leaves_host()
                sample_window = channel_socket.sample_window if is_paced else None
                link.send_queue.sample_window = sample_window if link.name == "data" else None
                link.send_queue.sample_latest_window = sample_window
            elif (
                channel_socket.key is not None
                and not link.ready
                and event == zmq.EVENT_DISCONNECTED
                and (channel_socket.other_keys or channel_socket.rivals)
            ):
                self._try_next_key(channel_socket, name)
                self._unread.add(name)
                return
            elif (
                event == zmq.EVENT_HANDSHAKE_FAILED_AUTH
                and type(channel_socket) is _ChannelSocket
                and channel_socket.former_pairs
            ):
                self._try_former_pair(channel_socket, name)
                return
            else:
                self._receive_all(channel_socket, name)
                is_failed_dial = event == zmq.EVENT_CLOSED and is_remote(channel_socket.endpoint)
                cause = _missing_route(channel_socket.endpoint) if is_failed_dial else ""
                self._connections[name].on_lost(link.name, self._clock(), _explain(channel_socket, event), cause)
                self._run_effects()  # an abandoned socket's events must not count against its link's next dial
                return

    def _send_all(self, channel_socket: _ChannelSocket, name: str, now: float) -> None:
        link = self._links[name]
        while (frame := link.next_frame(now)) is not None:
            try:
                if isinstance(frame, bytes):
                    channel_socket.socket.send(frame, _NOBLOCK)
                else:
                    # A copy, because pyzmq frees a borrowed buffer on a thread that ends before fdn's exit hook.
                    channel_socket.socket.send_multipart(frame, zmq.NOBLOCK, copy=True)
            except zmq.Again:
                link.put_back(frame)
                channel_socket.is_full = True
                break
            if channel_socket.first_frame is None and isinstance(frame, bytes):
                channel_socket.first_frame = frame
        # Sending may have consumed the descriptor's edge, so note now whether the socket needs another visit.
        if channel_socket.events() & (_POLLIN | _POLLOUT if channel_socket.is_full else _POLLIN):
            self._unread.add(name)

    def _try_next_key(self, channel_socket: _ChannelSocket, name: str) -> None:
        """Retry with the next node key. A node hangs up when dialled with a key that it does not hold."""
        if channel_socket.rivals:
            successor = channel_socket.rivals.pop(0)
            successor.rivals, channel_socket.rivals = channel_socket.rivals, []
            successor.other_keys = channel_socket.other_keys
            self._close_socket(name, None, 0)
            self._register(name, successor)
            self._dial_rivals(successor, name)
        else:
            channel_socket.socket.disconnect(channel_socket.endpoint)
            channel_socket.connect()
        if channel_socket.first_frame is not None:
            self._links[name].put_back(channel_socket.first_frame)

    def _try_former_pair(self, refused: _ChannelSocket, name: str) -> None:
        """Retry with the client's key from before a rotation, because the node does not know the new key yet."""
        successor = _ChannelSocket(refused.socket.context, self._links[name].name, refused.endpoint, self._keys)
        successor.socket.curve_publickey, successor.socket.curve_secretkey = refused.former_pairs[0]
        successor.former_pairs = refused.former_pairs[1:]
        successor.other_keys = [refused.key] if refused.key else []
        successor.connect()
        self._close_socket(name, None, 0)
        self._register(name, successor)
        if refused.first_frame is not None:
            self._links[name].put_back(refused.first_frame)

    def _dial_rivals(self, channel_socket: _ChannelSocket, name: str) -> None:
        """Begin ZeroMQ's handshake with the next node keys too. A rival sends no HELLO before its turn."""
        while channel_socket.other_keys and len(channel_socket.rivals) + 1 < _KEYS_AT_ONCE:
            context = channel_socket.socket.context
            rival = _ChannelSocket(context, self._links[name].name, channel_socket.endpoint, self._keys)
            channel_socket.rivals.append(rival)
            rival.other_keys = [channel_socket.other_keys.pop(0)]
            rival.connect()

    def _receive_all(self, channel_socket: _ChannelSocket, name: str) -> None:
        """Read all received messages of a socket. This precedes the report of its loss, so that no reply is missed."""
        while not channel_socket.socket.closed and channel_socket.events() & _POLLIN:
            self._receive_one(channel_socket, name)

    def _receive_one(self, channel_socket: _ChannelSocket, name: str) -> None:
        frame, attachments = channel_socket.receive()
        if channel_socket.rivals:
            channel_socket.close_rivals()
        self._connections[name].on_frame(self._links[name].name, frame, self._clock(), attachments)
        self._run_effects()

    def _finish_lookups(self) -> None:
        self._run_effects()  # a lookup may have been abandoned meanwhile
        while name := next((name for name, lookup in self._lookups.items() if lookup.done), ""):
            lookup, connection, channel = self._lookups[name], self._connections[name], self._links[name].name
            self._close_socket(name, None, 0)
            try:
                connection.on_resolved(channel, lookup.hosts(), self._clock())
            except OSError as error:
                connection.on_unresolved(channel, error.strerror or str(error), self._clock())
            self._run_effects()

    def _drain_sockets(self) -> None:
        now = self._clock()
        for name, channel_socket in tuple(self._open.items()):
            self._receive_all(channel_socket, name)
        for connection in dict.fromkeys(self._connections.values()):
            connection.on_sockets_drained(now)

    def _set_aside(self, prefix: str, former: ClientConnection) -> None:
        """Give the sockets of a former node their own names, and forget the names of earlier ones that have closed."""
        for name in [it for it in self._links if it not in _SEND_ORDER and it not in self._open]:
            del self._links[name], self._connections[name]
        for channel, link in former.links.items():
            if self._links[channel] is link:
                self._open[prefix + channel] = self._open.pop(channel)
                self._links[prefix + channel], self._connections[prefix + channel] = link, former
                self._unread.discard(channel)
                self._unread.add(prefix + channel)
        self._links |= self._core.connection.links
        self._send_order = tuple(sorted(self._links, key=lambda name: _SEND_ORDER.index(name.rpartition(" ")[2])))

    def _run_effects(self) -> None:
        """Carry out the core's effects until none is left."""
        while self._core.has_effects:
            for kind, effects in itertools.groupby(self._core.take_effects(), type):
                if kind is StartJob:
                    self._start_jobs(cast("Iterable[StartJob]", effects))
                else:
                    for effect in effects:
                        self._run_effect(effect)

    def _run_effect(self, effect: Effect) -> None:
        match effect:
            case OpenSocket(channel, endpoint):
                self._try_dial(channel, endpoint)
            case CloseSocket(channel, bye_frame):
                if (
                    # `former` is set after a lost connection.
                    (self._links[channel].former or self._links[channel].name == "coordination")
                    and bye_frame is None
                    and type(channel_socket := self._open.get(channel)) is _ChannelSocket
                ):
                    channel_socket.discard_unsent()
                self._close_socket(channel, bye_frame, _LINGER_MS if bye_frame else 0)
            case SetAside(prefix, former):
                self._set_aside(prefix, former)
            case DrainSockets():
                self._drain_sockets()
            case LogNotice(text, is_warning):
                self._log(text, is_warning)
            case CancelJob():
                self._cancel_job(effect)

    def _try_dial(self, channel: str, endpoint: str) -> None:
        try:
            self._dial(channel, endpoint)
        except (OSError, zmq.ZMQError) as error:
            lack = Unreachable(
                f"this process cannot open a socket for {endpoint}: {error.strerror}",
                hint="close files or clients, or raise `ulimit -n`",
            )
            self._connections[channel].on_lost(self._links[channel].name, self._clock(), lack)

    def _dial(self, channel: str, endpoint: str) -> None:
        if not endpoint.startswith("memory://"):
            require_descriptors()
        if self._context is None:
            self._context = zmq.Context(io_threads=1)
            _in_use.add(self._context)
        if host := host_name(endpoint):
            from fdn.client.name_lookup import NameLookup  # a client that dials addresses needs no resolver

            self._links[channel].resolving = True
            self._lookups[channel] = NameLookup(host)
            self._watch(self._lookups[channel].descriptor)
            return
        if endpoint.startswith("memory://"):
            from fdn.client.memory_socket import MemoryClientSocket

            key = self._keys.public if self._keys else None
            silence_s = SILENCE_S if self._links[channel].name == "coordination" else UNACKNOWLEDGED_S
            simulated = MemoryClientSocket(endpoint, key, self._blocks, self._core.node, silence_s)
            channel_socket = cast("_ChannelSocket", simulated)
        else:
            channel_socket = _ChannelSocket(self._context, self._links[channel].name, endpoint, self._keys)
            if self._keys is not None:
                # The keys that the open sockets use are tried first.
                channel_socket.other_keys = self._keys.nodes(
                    [each.key for each in self._open.values() if each.key is not None]
                )
                if not channel_socket.other_keys:
                    channel_socket.close()
                    self._connections[channel].on_lost(self._links[channel].name, self._clock(), _no_node_key(endpoint))
                    return
        try:
            channel_socket.connect()
        except zmq.ZMQError as error:
            channel_socket.close()
            self._connections[channel].on_invalid_address(self._links[channel].name, str(error), self._clock())
            return
        self._register(channel, channel_socket)
        if is_remote(endpoint) and not self._connections[channel].links["coordination"].ready:
            self._dial_rivals(channel_socket, channel)

    def _register(self, channel: str, channel_socket: _ChannelSocket) -> None:
        self._open[channel] = channel_socket
        self._unread.add(channel)
        for descriptor in channel_socket.descriptors:
            self._watch(descriptor)

    def _close_socket(self, channel: str, bye_frame: bytes | None, linger_ms: int) -> None:
        if lookup := self._lookups.pop(channel, None):
            self._unwatch(lookup.descriptor)
            lookup.close()
        self._unread.discard(channel)
        channel_socket = self._open.pop(channel, None)
        if channel_socket is None:
            return
        for descriptor in channel_socket.descriptors:
            self._unwatch(descriptor)
        if bye_frame is not None:
            try:
                channel_socket.socket.send(bye_frame, zmq.NOBLOCK)
            except zmq.ZMQError:
                pass  # the peer is gone or its queue is full, so it gets no BYE
        channel_socket.close(linger_ms)


def _log_notice(text: str, is_warning: bool) -> None:
    import logging  # imported late, because it would take a fifth of the client's import-time budget

    log = logging.getLogger("fdn.client")
    log.log(logging.WARNING if is_warning else logging.INFO, "%s", text)


def _explain(channel_socket: _ChannelSocket, event: int) -> Error | None:
    """Return the error for a connection that ended in its handshake, if keys may be the cause, or else None."""
    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
        return Denied(
            f"{channel_socket.endpoint} does not let our key in: it is revoked, expired or unknown",
            hint="`fdn keys ls` lists the authorised keys",
            keys_differ=True,
        )
    if event != zmq.EVENT_DISCONNECTED:
        return None
    if channel_socket.key is None:
        return Unreachable(
            f"{channel_socket.endpoint} hung up",
            hint="does it want a key? Name one with key_file or FDN_KEY_FILE",
            keys_differ=True,
            may_want_key=True,
        )
    if is_simulated := channel_socket.endpoint.startswith("memory://"):
        from fdn.client.memory_socket import lacks_keys

        if not lacks_keys(channel_socket.endpoint):
            return None  # an in-memory node has no key to prove, so it has stopped or is cut off
    if is_simulated or _lacks_keys(channel_socket):
        hint = "this client has a key, and the cluster uses none: omit key_file and FDN_KEY_FILE"
        return Unreachable(f"{channel_socket.endpoint} runs without keys", hint=hint, keys_differ=True)
    return Unreachable(
        f"{channel_socket.endpoint} hung up on every key that nodes are authorised to listen with",
        hint="is `authorized`, beside our key, that of the cluster? Has the node's key expired?",
        keys_differ=True,
    )


def _no_node_key(endpoint: str) -> Unreachable:
    return Unreachable(
        f"{endpoint} cannot be dialled: `authorized`, beside our key, has no unexpired key of a node",
        hint="renew an expired key with `fdn keys rotate NAME --days N`, and copy the new `authorized` here",
        keys_differ=True,
    )


def _missing_route(endpoint: str) -> str:
    """Return the reason if this host has no route to an endpoint's IP address, or else an empty string.

    libzmq reports every failed dial alike. Connecting a UDP socket looks the route up, and sends nothing.
    """
    import errno
    import socket  # imported late, because it would slow the start of a script

    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    try:
        found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        family, kind, _, _, address = found[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
    except (OSError, UnicodeError) as error:
        if getattr(error, "errno", 0) in (errno.ENETUNREACH, errno.EHOSTUNREACH):
            return f"the network is unreachable: this host has no route to {host}"
    return ""


def _lacks_keys(channel_socket: _ChannelSocket) -> bool:
    """Return whether a handshake without keys succeeds.

    This blocks, but only for a few round trips, because the node has just responded.
    """
    with channel_socket.socket.context.socket(zmq.DEALER) as plain:
        plain.linger, plain.ipv6 = 0, "[" in channel_socket.endpoint
        with plain.get_monitor_socket(_LOST | zmq.EVENT_HANDSHAKE_SUCCEEDED) as monitor:
            plain.connect(channel_socket.endpoint)
            event = _MONITOR_EVENT.unpack(monitor.recv_multipart()[0])[0] if monitor.poll(_PROBE_MS) else 0
            plain.disable_monitor()
    return event == zmq.EVENT_HANDSHAKE_SUCCEEDED


def _events(socket: "zmq.Socket[bytes]") -> int:
    return int(socket.getsockopt(zmq.EVENTS))
