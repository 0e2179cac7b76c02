"""A client's ZeroMQ sockets: they carry out the core's effects, and pass received frames to the core.

Both drivers use this module, and do the waiting themselves. Only `close`, and the probe that explains a failed CURVE
handshake, block for a moment.

A ZeroMQ socket's descriptor is edge-triggered, so the socket's state is read again after every drain and every send.
Each such reading is a system call, so a wake-up checks only the socket whose descriptor has caused it.
"""

import contextlib
import os
import struct
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, Final, cast

import zmq

from fdn.client.addresses import host_name
from fdn.client.connection import SCOUT, ClientConnection, ClientLink, Hang, LogNotice, OpenSocket, Sweep
from fdn.client.core import Core, StartJob, Stop
from fdn.errors import Denied, Error, Unreachable

if TYPE_CHECKING:
    from fdn.client.keys import ClientKeys
    from fdn.client.lookup import NameLookup

__all__ = ("Wires",)

_MESSAGES_MAX: Final = 256  # read from one socket in one `pump`, so that a flood cannot starve other work
# Plain integers, because an operation on pyzmq's flags costs as much as a system call.
_POLLIN: Final = int(zmq.POLLIN)
_POLLOUT: Final = int(zmq.POLLOUT)
# events before calls: a task waits for its call, so its events were queued first
_SEND_ORDER: Final = ("coordination", "events", "data", SCOUT)
_PROBE_MS: Final = 500
_LINGER_MS: Final = 250
# The reconnect interval that means "never". libzmq's own value, -1, closes the whole endpoint with its connection. That
# would discard the unread messages, such as the last reply of a stopping node.
_NEVER_MS: Final = 60 * 60 * 1000
# Without reconnects, libzmq reports a refused connection as CLOSED, and a lost one as DISCONNECTED.
_LOST: Final = zmq.EVENT_CLOSED | zmq.EVENT_DISCONNECTED
_HEAD: Final = struct.Struct("=Hi")  # the first frame of a monitor's message: the event and its value
_HEARTBEAT_MS: Final = 1000
_SILENCE_MS: Final = 5000
_KEEPALIVE_S: Final = 5
_UNACKNOWLEDGED_S: Final = 20  # after which the kernel ends a `data` or `events` connection
# Keeps each context alive, so that the collector cannot finalise it before `Wires.__del__` has closed its sockets.
_contexts: "set[zmq.Context[zmq.Socket[bytes]] | None]" = set()


class _Wire:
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
            self.socket.heartbeat_timeout = _SILENCE_MS
        else:
            self.socket.tcp_keepalive = 1
            self.socket.tcp_keepalive_idle = self.socket.tcp_keepalive_intvl = _KEEPALIVE_S
            self.socket.tcp_keepalive_cnt = _UNACKNOWLEDGED_S // _KEEPALIVE_S - 1
            self.socket.tcp_maxrt = _UNACKNOWLEDGED_S * 1000
        self.socket.ipv6 = "[" in endpoint
        self.monitor = self.socket.get_monitor_socket(_LOST | zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_CONNECTED)
        self.endpoint = endpoint
        self.key: bytes | None = None  # the public key that the node must have in this attempt
        self.other_keys: list[bytes] = []  # the authorised node keys that are still untried
        self.first: bytes | None = None  # the first sent frame, the HELLO, which is sent again for each key
        if keys is not None:
            self.socket.curve_publickey, self.socket.curve_secretkey = keys.public, keys.secret
        self.is_full = False
        self._connection = -1  # libzmq's descriptor of the TCP connection
        self.descriptors = (int(self.socket.getsockopt(zmq.FD)), int(self.monitor.getsockopt(zmq.FD)))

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

    def receive(self) -> list[bytes]:
        """Return the frames of the next message; there must be one."""
        frame = self.socket.recv(zmq.NOBLOCK, copy=False)
        return [frame.bytes, *self.socket.recv_multipart(zmq.NOBLOCK)] if frame.more else [frame.bytes]

    @property
    def is_lost(self) -> bool:
        """Whether the monitor has an event: the connection was accepted, refused or lost. `lost_how` reads it."""
        return bool(_events(self.monitor) & _POLLIN)

    def lost_how(self) -> int:
        """Take the monitor's next event, and return it. There must be one."""
        event, value = _HEAD.unpack(self.monitor.recv_multipart(zmq.NOBLOCK)[0])
        self._connection = value if event == zmq.EVENT_CONNECTED else -1
        return int(event)

    def discard_unsent(self) -> None:
        """Make `close` reset the TCP connection, which discards its unsent bytes.

        Otherwise the kernel would deliver them when a partition heals, after newer messages of the next connection.
        """
        if self._connection < 0 or self.is_lost or not self.endpoint.startswith("tcp:"):
            return
        import socket

        with contextlib.suppress(OSError):
            connection = socket.socket(fileno=self._connection)
            try:
                # libzmq may just have closed the descriptor, and another socket may have it
                if self.endpoint.endswith(f":{connection.getpeername()[1]}"):
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            finally:
                connection.detach()

    def close(self, linger_ms: int = 0) -> None:
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.socket.close(linger_ms)


class Wires:
    """The sockets of one client.

    Args:
        core: The protocol core, whose effects this object carries out.
        clock: Returns monotonic seconds.
        watch: Makes the driver poll a descriptor for reading.
        unwatch: Makes the driver stop polling a descriptor.
        run: Starts a job's handler.
        stop: Cancels a job's handler.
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
        run: Callable[[StartJob], object],
        stop: Callable[[Stop], object],
        keys: "ClientKeys | None" = None,
        blocks: bool = False,
    ) -> None:
        self._core = core
        self._clock = clock
        self._watch = watch
        self._unwatch = unwatch
        self._run = run
        self._stop = stop
        self._keys = keys
        self._blocks = blocks
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None
        connection, scout = core.connection, core.failover.scout
        self._connections: dict[str, ClientConnection] = dict.fromkeys(connection.links, connection) | {SCOUT: scout}
        self._links = connection.links | {SCOUT: scout.links["coordination"]}
        self._open: dict[str, _Wire] = {}
        self._unread: set[str] = set()  # the sockets that must be read again, although their edge is consumed
        self._lookups: dict[str, NameLookup] = {}
        self._pid = os.getpid()

    def __del__(self) -> None:
        # The client was dropped without `close`. libzmq would wait for its open sockets for ever.
        self._unwatch = lambda descriptor: None
        self.close()

    def pump(self, readable: Container[int] | None = None) -> bool:
        """Read the sockets, carry out the effects, and send, all without waiting.

        Return True if there is more to read, and the driver must call `pump` again soon.

        Args:
            readable: The descriptors that have woken the driver. None checks all sockets.
        """
        if self._lookups:
            self._finish_lookups()
        for name, wire in tuple(self._open.items()):
            # A new socket raises no edge before its first reading. The last descriptor is the monitor's.
            may_be_lost = readable is None or wire.descriptors[-1] in readable or not self._links[name].ready
            if may_be_lost or name in self._unread or wire.descriptors[0] in (readable or ()):
                self._read(wire, name)
            if may_be_lost:
                self._check_lost(wire, name)
        return self.push()

    def push(self) -> bool:
        """Run the core's timers and effects, and send the queued frames. Return True if a `pump` is due."""
        now = self._clock()
        self._core.tick(now)
        self._obey()
        for name in _SEND_ORDER:
            if (wire := self._open.get(name)) is not None and not wire.is_full and self._links[name].has_frame:
                self._send_all(wire, name, now)
        return bool(self._unread) and not self._core.reads_at

    @property
    def is_idle(self) -> bool:
        """Whether only `release` is left to do, because no node was reached, or the node is gone for good."""
        return self._context is not None and not self._open and self._core.next_deadline() is None

    def release(self) -> "zmq.Context[zmq.Socket[bytes]] | None":
        """Close all sockets, and return the context, if there is one.

        The caller must call the context's `term`, which waits a moment for unsent messages.
        """
        for name in (*self._open, *self._lookups):
            self._hang(name, None, _LINGER_MS)
        context, self._context = self._context, None
        _contexts.discard(context)
        return context

    def close(self) -> None:
        """Close all sockets and the context. Wait at most `_LINGER_MS` for unsent messages."""
        if self._pid != os.getpid():
            return  # a forked child owns neither the sockets nor the threads behind them
        context = self.release()
        if context is not None:
            context.term()

    def _read(self, wire: _Wire, name: str) -> None:
        core, budget = self._core, _MESSAGES_MAX
        while not wire.socket.closed:
            self._unread.add(name)  # stays set if a handler's exception ends this loop
            events = wire.events()
            if events & _POLLOUT:
                wire.is_full = False
            if not events & _POLLIN:
                self._unread.discard(name)
                return
            if not budget or core.reads_at:
                return
            budget -= 1
            self._take_one(wire, name)

    def _check_lost(self, wire: _Wire, name: str) -> None:
        """Handle the events of a socket's monitor: an accepted connection, a wrong node key, or a loss."""
        link = self._links[name]
        while not wire.socket.closed and wire.is_lost:
            if (how := wire.lost_how()) == zmq.EVENT_CONNECTED:
                link.accepted = True
            elif wire.key is not None and not link.ready and how == zmq.EVENT_DISCONNECTED and wire.other_keys:
                self._try_next_key(wire, link)
                self._unread.add(name)
                return
            else:
                self._take_in(wire, name)
                self._connections[name].on_lost(link.name, self._clock(), _explain(wire, how))
                return

    def _send_all(self, wire: _Wire, name: str, now: float) -> None:
        link = self._links[name]
        while (frame := link.next_frame(now)) is not None:
            try:
                if isinstance(frame, bytes):
                    wire.socket.send(frame, zmq.NOBLOCK)
                else:
                    wire.socket.send_multipart(frame, zmq.NOBLOCK, copy=False)
            except zmq.Again:
                link.hold(frame)
                wire.is_full = True
                break
            if wire.first is None and isinstance(frame, bytes):
                wire.first = frame
        if wire.events() & (_POLLIN | _POLLOUT if wire.is_full else _POLLIN):
            self._unread.add(name)

    def _try_next_key(self, wire: _Wire, link: ClientLink) -> None:
        """Retry with the next node key. A node hangs up when dialled with a key that it does not hold."""
        wire.socket.disconnect(wire.endpoint)
        wire.connect()
        if wire.first is not None:
            link.hold(wire.first)

    def _take_in(self, wire: _Wire, name: str) -> None:
        """Read all received messages of a socket. This precedes the report of its loss, so that no reply is missed."""
        while not wire.socket.closed and wire.events() & _POLLIN:
            self._take_one(wire, name)

    def _take_one(self, wire: _Wire, name: str) -> None:
        frame, *attachments = wire.receive()
        self._connections[name].on_frame(self._links[name].name, frame, self._clock(), attachments)
        self._obey()

    def _finish_lookups(self) -> None:
        self._obey()  # a lookup may have been abandoned meanwhile
        while name := next((name for name, lookup in self._lookups.items() if lookup.done), ""):
            lookup, connection, channel = self._lookups[name], self._connections[name], self._links[name].name
            self._hang(name, None, 0)
            try:
                connection.on_resolved(channel, lookup.hosts(), self._clock())
            except OSError as error:
                connection.on_unresolved(channel, error.strerror or str(error), self._clock())
            self._obey()

    def _sweep(self) -> None:
        now = self._clock()
        for name, wire in tuple(self._open.items()):
            self._take_in(wire, name)
        self._core.connection.on_swept(now)

    def _obey(self) -> None:
        """Carry out the core's effects until none is left."""
        while self._core.has_effects:
            for effect in self._core.take_effects():
                match effect:
                    case StartJob():
                        self._run(effect)
                    case OpenSocket(channel, endpoint):
                        self._dial(channel, endpoint)
                    case Hang(channel, farewell):
                        if self._links[channel].former and type(wire := self._open.get(channel)) is _Wire:
                            wire.discard_unsent()
                        self._hang(channel, farewell, _LINGER_MS if farewell else 0)
                    case Sweep():
                        self._sweep()
                    case LogNotice():
                        _tell(effect)
                    case Stop():
                        self._stop(effect)

    def _dial(self, channel: str, endpoint: str) -> None:
        if self._context is None:
            self._context = zmq.Context(io_threads=1)
            _contexts.add(self._context)
        if host := host_name(endpoint):
            from fdn.client.lookup import NameLookup  # a client that dials addresses needs no resolver

            self._links[channel].resolving = True
            self._lookups[channel] = NameLookup(host)
            self._watch(self._lookups[channel].descriptor)
            return
        if endpoint.startswith("memory://"):
            from fdn.client.memory import MemoryWire

            key = self._keys.public if self._keys else None
            wire = cast("_Wire", MemoryWire(endpoint, key, self._blocks, self._core.node))
        else:
            wire = _Wire(self._context, self._links[channel].name, endpoint, self._keys)
            if self._keys is not None:
                wire.other_keys = self._keys.nodes([each.key for each in self._open.values() if each.key is not None])
        try:
            wire.connect()
        except zmq.ZMQError as error:
            wire.close()
            self._connections[channel].on_undialled(self._links[channel].name, str(error), self._clock())
            return
        self._open[channel] = wire
        self._unread.add(channel)
        for descriptor in wire.descriptors:
            self._watch(descriptor)

    def _hang(self, channel: str, farewell: bytes | None, linger_ms: int) -> None:
        if lookup := self._lookups.pop(channel, None):
            self._unwatch(lookup.descriptor)
            lookup.close()
        self._unread.discard(channel)
        wire = self._open.pop(channel, None)
        if wire is None:
            return
        for descriptor in wire.descriptors:
            self._unwatch(descriptor)
        if farewell is not None:
            try:
                wire.socket.send(farewell, zmq.NOBLOCK)
            except zmq.ZMQError:
                pass  # the peer is gone or its queue is full, so it gets no BYE
        wire.close(linger_ms)


def _tell(effect: LogNotice) -> None:
    import logging  # imported late, because it would take a fifth of the client's import-time budget

    log = logging.getLogger("fdn.client")
    log.log(logging.WARNING if effect.is_warning else logging.INFO, "%s", effect.text)


def _explain(wire: _Wire, how: int) -> Error | None:
    """Return the error for a connection that ended in its handshake, if keys may be the cause, or else None."""
    if how == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
        return Denied(
            f"{wire.endpoint} does not let our key in: it is revoked, expired or unknown",
            hint="`fdn keys ls` lists the authorised keys",
        )
    if how != zmq.EVENT_DISCONNECTED:
        return None
    if wire.key is None:
        return Unreachable(
            f"{wire.endpoint} hung up", hint="does it want a key? Name one with key_file or FDN_KEY_FILE"
        )
    if _lacks_keys(wire):
        hint = "this client has a key, and the cluster uses none: omit key_file and FDN_KEY_FILE"
        return Unreachable(f"{wire.endpoint} runs without keys", hint=hint)
    return Unreachable(
        f"{wire.endpoint} hung up on every key that nodes are authorised to listen with",
        hint="is `authorized`, beside our key, that of the cluster?",
    )


def _lacks_keys(wire: _Wire) -> bool:
    """Return whether a handshake without keys succeeds.

    This blocks, but only for a few round trips, because the node has just responded.
    """
    with wire.socket.context.socket(zmq.DEALER) as plain:
        plain.linger, plain.ipv6 = 0, "[" in wire.endpoint
        with plain.get_monitor_socket(_LOST | zmq.EVENT_HANDSHAKE_SUCCEEDED) as monitor:
            plain.connect(wire.endpoint)
            event = _HEAD.unpack(monitor.recv_multipart()[0])[0] if monitor.poll(_PROBE_MS) else 0
            plain.disable_monitor()
    return event == zmq.EVENT_HANDSHAKE_SUCCEEDED


def _events(socket: "zmq.Socket[bytes]") -> int:
    return int(socket.getsockopt(zmq.EVENTS))
