"""A client's ZeroMQ sockets: they carry out the core's effects, and feed it what arrives. Nothing here waits.

A ZeroMQ socket's descriptor is edge-triggered, so the socket's state is read again after every drain and every send.
Each such reading is a system call, so a wake-up looks only at the socket whose descriptor has caused it.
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

_MESSAGES_MAX: Final = 256  # taken in by one `pump`, so that a flood leaves a turn to others
# Plain numbers: an operation on a flag costs as much as a system call.
_POLLIN: Final = int(zmq.POLLIN)
_POLLOUT: Final = int(zmq.POLLOUT)
_SEND_ORDER: Final = ("coordination", "events", "data", SCOUT)  # a task waits for its call, so its events came first
_PROBE_MS: Final = 500
_LINGER_MS: Final = 250
# libzmq's own "never", -1, ends the whole endpoint with its connection, and with it what has come and is not read yet:
# the last answer of a node that stops.
_NEVER_MS: Final = 60 * 60 * 1000
# With no redials, a connection that was refused is closed, and one that was lost is disconnected.
_LOST: Final = zmq.EVENT_CLOSED | zmq.EVENT_DISCONNECTED
_HEAD: Final = struct.Struct("=Hi")  # of a monitor's word: the event, and a number
_HEARTBEAT_MS: Final = 1000
_SILENCE_MS: Final = 5000
_KEEPALIVE_S: Final = 5
_UNACKNOWLEDGED_S: Final = 20  # after which the kernel ends a `data` or `events` connection
# Held here, so that the collector cannot finalise a dropped client's context before `Wires.__del__` has ended it.
_contexts: "set[zmq.Context[zmq.Socket[bytes]] | None]" = set()


class _Wire:
    """One channel's socket, and the monitor that tells when its connection is gone."""

    def __init__(
        self, context: "zmq.Context[zmq.Socket[bytes]]", channel: str, endpoint: str, keys: "ClientKeys | None"
    ) -> None:
        self.socket = context.socket(zmq.DEALER)
        self.socket.linger = 0
        self.socket.reconnect_ivl = _NEVER_MS  # a lost connection is news, not a silent wait
        # libzmq (4.3.5) aborts the process when a connection breaks whose queue here is full, and a ping is due on it
        # or lies in it. So where there are pings no queue is full, and where a slow reader may fill one there are no
        # pings: the kernel watches those connections, with keep-alive probes and a limit on retransmission.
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
        self.key: bytes | None = None  # which the node has to hold
        self.other_keys: list[bytes] = []  # under which it may listen, too
        self.first: bytes | None = None  # frame, for each of them
        if keys is not None:
            self.socket.curve_publickey, self.socket.curve_secretkey = keys.public, keys.secret
        self.is_full = False
        self._connection = -1  # libzmq's descriptor of the TCP connection
        self.descriptors = (int(self.socket.getsockopt(zmq.FD)), int(self.monitor.getsockopt(zmq.FD)))

    def connect(self) -> None:
        """Dial, with the next key if there are keys.

        Raises:
            zmq.ZMQError: The address is none.
        """
        if self.other_keys:
            self.key = self.other_keys.pop(0)
            self.socket.curve_serverkey = self.key
        self.socket.connect(self.endpoint)

    def events(self) -> int:
        """Return whether the socket has a message and takes one, as `zmq.EVENTS` does."""
        return _events(self.socket)

    def receive(self) -> list[bytes]:
        """Return the frames of the next message; there must be one."""
        frame = self.socket.recv(zmq.NOBLOCK, copy=False)
        return [frame.bytes, *self.socket.recv_multipart(zmq.NOBLOCK)] if frame.more else [frame.bytes]

    @property
    def is_lost(self) -> bool:
        """Whether the connection was refused or has ended, or else was accepted: `lost_how` tells."""
        return bool(_events(self.monitor) & _POLLIN)

    def lost_how(self) -> int:
        """The event with which the connection ended."""
        event, value = _HEAD.unpack(self.monitor.recv_multipart(zmq.NOBLOCK)[0])
        self._connection = value if event == zmq.EVENT_CONNECTED else -1
        return int(event)

    def discard_unsent(self) -> None:
        """Let `close` reset the connection. Otherwise the kernel sends the rest after a cut, behind newer messages."""
        if self._connection < 0 or self.is_lost or not self.endpoint.startswith("tcp:"):
            return
        import socket

        with contextlib.suppress(OSError):
            connection = socket.socket(fileno=self._connection)
            try:
                if self.endpoint.endswith(f":{connection.getpeername()[1]}"):  # libzmq may just have closed it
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
        core: Whose effects are carried out.
        clock: Monotonic seconds.
        watch: A descriptor is to be watched for reading from now on.
        unwatch: Not any more.
        run: Begin a handler.
        stop: Cancel one.
        keys: With them everything is encrypted; None has none.
        blocks: Whether the client blocks threads.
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
        self._unread: set[str] = set()  # the sockets that need a reading, although their edge is consumed
        self._lookups: dict[str, NameLookup] = {}
        self._pid = os.getpid()

    def __del__(self) -> None:
        # A client that was dropped without being closed; libzmq would wait for its sockets.
        self._unwatch = lambda descriptor: None
        self.close()

    def pump(self, readable: Container[int] | None = None) -> bool:
        """Do all that can be done without waiting. Return True if there is more to take in: call `pump` again soon.

        Args:
            readable: The descriptors that have woken the driver. None looks at all sockets.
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
        """Like `pump`, but read nothing."""
        now = self._clock()
        self._core.tick(now)
        self._obey()
        for name in _SEND_ORDER:
            if (wire := self._open.get(name)) is not None and not wire.is_full and self._links[name].has_frame:
                self._send_all(wire, name, now)
        return bool(self._unread) and not self._core.reads_at

    @property
    def is_idle(self) -> bool:
        """Return whether only `release` is left to do: no node was reached, or the node is gone."""
        return self._context is not None and not self._open and self._core.next_deadline() is None

    def release(self) -> "zmq.Context[zmq.Socket[bytes]] | None":
        """Close what is open, and give what is left to end: `term` waits a moment for what is still to go out."""
        for name in (*self._open, *self._lookups):
            self._hang(name, None, _LINGER_MS)
        context, self._context = self._context, None
        _contexts.discard(context)
        return context

    def close(self) -> None:
        """Close everything; what was sent gets a moment to go out. Takes `_LINGER_MS` at most."""
        if self._pid != os.getpid():
            return  # a forked child owns neither the sockets nor the threads behind them
        context = self.release()
        if context is not None:
            context.term()

    def _read(self, wire: _Wire, name: str) -> None:
        core, budget = self._core, _MESSAGES_MAX
        while not wire.socket.closed:
            self._unread.add(name)  # also if a handler's exception ends this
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
        """All that has come on a socket: it is read before its end is believed."""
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
                pass  # the peer is gone or full, so it gets no goodbye
        wire.close(linger_ms)


def _tell(effect: LogNotice) -> None:
    import logging  # here, because it takes a fifth of the time that importing a client may take

    log = logging.getLogger("fdn.client")
    log.log(logging.WARNING if effect.is_warning else logging.INFO, "%s", effect.text)


def _explain(wire: _Wire, how: int) -> Error | None:
    """Why a connection ended in its handshake, where keys may have to do with it."""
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
    """Whether a handshake without keys succeeds. The node has just answered, so this takes a few round trips."""
    with wire.socket.context.socket(zmq.DEALER) as plain:
        plain.linger, plain.ipv6 = 0, "[" in wire.endpoint
        with plain.get_monitor_socket(_LOST | zmq.EVENT_HANDSHAKE_SUCCEEDED) as monitor:
            plain.connect(wire.endpoint)
            event = _HEAD.unpack(monitor.recv_multipart()[0])[0] if monitor.poll(_PROBE_MS) else 0
            plain.disable_monitor()
    return event == zmq.EVENT_HANDSHAKE_SUCCEEDED


def _events(socket: "zmq.Socket[bytes]") -> int:
    return int(socket.getsockopt(zmq.EVENTS))
