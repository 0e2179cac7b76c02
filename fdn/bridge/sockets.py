"""One typed socket of the bridge on the event loop.

ZeroMQ's descriptor is edge-triggered, and each send or receive may consume the edge. So `_refresh` follows each batch.
The bridge reads only while it has room, and ZeroMQ's high-water marks bound the rest.

A queued message counts as sent only when no connection is congested, because a queue ends with its connection.
"""

import asyncio
import contextlib
import errno
import functools
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final, cast

import zmq
import zmq.backend
from zmq.utils import z85

from fdn.bridge.bodies import BODIES, MESSAGE_BYTES_MAX, MessageParts, Oversized
from fdn.bridge.connections import ProgramConnections
from fdn.bridge.curve import ProgramKeys
from fdn.bridge.ends import STOPPING, BridgeEnd, is_taken, unusable
from fdn.bridge.options import BridgeOptions
from fdn.transports.endpoint import Endpoint
from fdn.transports.limits import Limits
from fdn.transports.zmq.reactor import Reactor
from fdn.transports.zmq.zap import ZapHandler, guard

__all__ = ("BridgeSocket",)

_BATCH_MAX: Final = 256  # messages before other sockets get a turn
_SETTLE_S: Final = 0.05  # in which ZeroMQ's thread writes its queue to a connection that has room
_ENVELOPE_BYTES_MAX: Final = 1024  # of each frame that an oversized message keeps
_FRAME_BYTES: Final = 64  # that an empty frame costs
_DURABLE_HWM: Final = 64  # so that one stalled PULL holds only a part of the unacknowledged events
# Plain numbers, because operations on pyzmq's enums cost more than a send.
_NOW: Final = int(zmq.DONTWAIT)
_MORE: Final = int(zmq.DONTWAIT | zmq.SNDMORE)
_READABLE: Final = int(zmq.POLLIN)
_WRITABLE: Final = int(zmq.POLLOUT)
_COMMON: Final = {
    zmq.LINGER: 1000,
    zmq.MAXMSGSIZE: MESSAGE_BYTES_MAX,
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 5,
    zmq.TCP_KEEPALIVE_INTVL: 5,
    zmq.TCP_KEEPALIVE_CNT: 3,
}
# With IMMEDIATE, a queue ends with its connection. A restarted program then gets no message of its predecessor.
_ROUTER: Final = zmq.ROUTER, {zmq.IMMEDIATE: 1, zmq.ROUTER_MANDATORY: 1, zmq.ROUTER_HANDOVER: 1}
_DEALER: Final = zmq.DEALER, {zmq.IMMEDIATE: 1}
# A heartbeat waits behind the data. On a one-way socket, it would therefore end each connection whose queue is full.
_ONE_WAY: Final = {zmq.HEARTBEAT_IVL: 0}
_COUNTERPARTS: Final[dict[str, tuple[int, dict[zmq.SocketOption, Any]]]] = {
    "req": _ROUTER,
    "dealer": _ROUTER,
    "rep": _DEALER,
    "router": _DEALER,
    "pub": (zmq.SUB, {**_ONE_WAY, zmq.SUBSCRIBE: b""}),
    "sub": (zmq.XPUB, {**_ONE_WAY, zmq.IMMEDIATE: 1, zmq.XPUB_NODROP: 1}),
    "push": (zmq.PULL, _ONE_WAY),
    "pull": (zmq.PUSH, {**_ONE_WAY, zmq.IMMEDIATE: 1}),
}


class BridgeSocket(BridgeEnd):
    """The counterpart of a program's socket. `stack` closes it.

    Attributes:
        connections: The connections of the programs.
        is_writable: For a REP, ROUTER or PULL: whether an admitted program has room for a message.
        queued: The messages in ZeroMQ's queue that will count as sent. The caller of `send` adds its message.
        last_bytes: The size of the last received message.

    Raises:
        ConfigError: An address or a key file cannot be used.
    """

    def __init__(self, options: BridgeOptions, stack: contextlib.AsyncExitStack) -> None:
        super().__init__(options)
        self.body = BODIES[options.body]
        self.queued = self.last_bytes = 0
        self.is_writable = self._is_readable = self._is_stale = self._is_lossy = False
        self._last_frame = zmq.Frame()
        self._congested: set[int] = set()
        self._aged = 0  # the part of `queued` that is older than `_SETTLE_S` at the next check
        self._settling: asyncio.TimerHandle | None = None

        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()  # a context has one list of keys
        stack.callback(self._context.term)
        reactor = Reactor(self.loop, Limits())
        programs = options.keys or options.server
        self._keys = ProgramKeys(options.secret, programs) if options.secret and programs else None
        if self._keys:
            self.public_key = z85.encode(self._keys.public).decode()
        if self._keys and options.keys:  # it outlasts the socket, because libzmq admits every key without the handler
            stack.callback(ZapHandler(self._context, reactor, self._keys).close)
        self._socket = stack.enter_context(self.new_socket())
        # Bound once, because pyzmq looks up attributes slowly. Its `send` in Python only adds unused options.
        self._send: Callable[[Any, int], object] = functools.partial(zmq.backend.Socket.send, self._socket)
        self._recv = self._socket.recv
        self.connections = ProgramConnections(self, self._socket, reactor, self._refresh)
        self.connections.on_disconnect.append(self._on_disconnect)
        stack.callback(self.connections.close)
        self.addresses = [*map(self._open, options.endpoints)]
        self.loop.add_reader(self._socket.fileno(), self._refresh)
        stack.callback(self._close)
        self._refresh()

    def new_socket(self) -> "zmq.Socket[bytes]":
        """Return an unconnected socket with this socket's type, options and keys."""
        options = self.options
        kind, own = _COUNTERPARTS[options.kind]
        made = self._context.socket(kind)
        chosen = {
            zmq.SNDHWM: min(options.limit, _DURABLE_HWM) if options.durable else options.limit,
            zmq.RCVHWM: options.limit,
            zmq.IPV6: any(it.is_ipv6 for it in options.endpoints),
            zmq.HEARTBEAT_IVL: int(options.heartbeat * 1000),
        }
        for option, value in (_COMMON | chosen | own).items():
            made.set(option, value)
        if self._keys and options.server:
            made.set(zmq.CURVE_SERVERKEY, self._keys.listeners()[0])
            made.set(zmq.CURVE_PUBLICKEY, self._keys.public)
            made.set(zmq.CURVE_SECRETKEY, self._keys.secret)
        elif self._keys:
            guard(made, self._keys)
        return made

    # -- messages

    async def messages(self, *, outlasts_stop: bool = False) -> AsyncIterator[MessageParts]:
        """Yield the programs' messages, until the bridge stops and no message waits."""
        while self._is_readable or outlasts_stop or not self.is_stopping:
            if not self._is_readable:
                self.changed.clear()
                await self.changed.wait()
            for _ in range(_BATCH_MAX):
                if (frames := self.receive(self._recv)) is None:
                    break
                yield frames
            else:
                await asyncio.sleep(0)
            self._refresh()

    def receive(self, recv: Callable[[int, bool], Any]) -> MessageParts | None:
        """Read one message with a socket's `recv`, or return None. An oversized message is not copied."""
        try:
            frame = recv(_NOW, False)
        except zmq.Again:
            return None
        size = len(frame)
        if frame.more:
            frames = [frame]
            while frame.more:
                frame = recv(_NOW, False)
                size += len(frame) + _FRAME_BYTES
                if size <= MESSAGE_BYTES_MAX:
                    frames.append(frame)
            if size <= MESSAGE_BYTES_MAX:
                parts = [it.bytes for it in frames]
            else:
                parts = Oversized([*(bytes(it.buffer[:_ENVELOPE_BYTES_MAX]) for it in frames), b"?"])
        else:
            parts = [frame.bytes]
        self._last_frame = frame
        self.last_bytes = size
        return parts

    def send(self, frames: Sequence[Any]) -> int:
        """Queue a message. Return 0, `EAGAIN` for a full queue, or `EHOSTUNREACH` for a caller that is gone."""
        if not self._is_stale:
            self._is_stale = True
            self.loop.call_soon(self._refresh)
        try:
            for frame in frames[:-1]:
                self._send(frame, _MORE)
            self._send(frames[-1], _NOW)
        except zmq.ZMQError as error:
            self.is_writable = False
            return cast(int, error.errno)
        return 0

    @staticmethod
    def lend(memory: memoryview) -> zmq.Frame:
        """Return a frame for `send`. ZeroMQ refers to `memory` until it has written or discarded that frame."""
        return zmq.Frame(memory, copy=False)

    def send_lossily(self, frames: MessageParts) -> None:
        """Send to each SUB that has room. ZeroMQ then skips each full SUB until that SUB catches up."""
        self._socket.set(zmq.XPUB_NODROP, 0)
        self.send(frames)
        self._socket.set(zmq.XPUB_NODROP, 1)
        self._is_lossy = True

    def source(self) -> int | None:
        """Return the descriptor of the last message's connection, or None if ZeroMQ does not tell it."""
        self.connections.catch_up()  # an earlier connection may have had this descriptor
        try:
            return self._last_frame.get(zmq.SRCFD)
        except zmq.ZMQError:  # the messages of ZMTP 2.0 have no metadata
            return next(iter(self.connections)) if len(self.connections) == 1 else None

    def source_type(self) -> str:
        """Return the socket type of the last message's sender, such as `ROUTER`. Empty if ZeroMQ does not tell it."""
        try:
            return str(self._last_frame.get("Socket-Type"))
        except zmq.ZMQError:
            return ""

    async def stop(self, grace_s: float) -> None:
        """Let the tasks finish and ZeroMQ's queue drain, within `grace_s`."""
        ends_at = self.loop.time() + grace_s
        await super().stop(grace_s)
        ends_at = max(ends_at, self.loop.time() + 3 * _SETTLE_S)
        while self.queued and self.loop.time() < ends_at:  # noqa: ASYNC110  # ZeroMQ has no signal for an empty queue
            await asyncio.sleep(_SETTLE_S / 5)

    # -- the state

    def _open(self, endpoint: Endpoint) -> str:
        try:
            if not self.options.binds:
                self._socket.connect(str(endpoint))
                return str(endpoint)
            if endpoint.scheme == "ipc" and is_taken(endpoint.host):
                raise zmq.ZMQError(errno.EADDRINUSE)
            self._socket.bind(str(endpoint))
        except zmq.ZMQError as error:
            raise unusable(endpoint, zmq.strerror(error.errno or 0)) from None
        return self._socket.get_string(zmq.LAST_ENDPOINT)

    def _refresh(self) -> None:
        self._is_stale = False
        if not self._socket.closed:
            events = cast(int, self._socket.get(zmq.EVENTS))
            state = bool(events & _READABLE), bool(events & _WRITABLE)
            if state != (self._is_readable, self.is_writable):
                self._is_readable, self.is_writable = state
                self.changed.set()
            if self.queued and self._settling is None:
                self._settle_later()

    def _settle_later(self) -> None:
        self._aged = self.queued
        self._settling = self.loop.call_later(_SETTLE_S, self._settle) if self.queued else None

    def _settle(self) -> None:
        """Count the messages that have left ZeroMQ's queue."""
        self.connections.catch_up()
        self._congested = self.connections.congested()
        if not self._congested and self._is_lossy:
            self._doubt_queue("a SUB was too slow")
        elif not self._congested:
            self.sent += self._aged
            self.queued -= self._aged
        self._settle_later()

    def _on_disconnect(self, descriptor: int, opened_at: float) -> None:
        if descriptor in self._congested:
            self._congested.remove(descriptor)
            self._doubt_queue("a program has left while ZeroMQ's queue held messages")

    def _doubt_queue(self, reason: str) -> None:
        self.doubt(reason, self.queued)
        self.queued = self._aged = 0
        self._is_lossy = False

    def _close(self) -> None:
        self.loop.remove_reader(self._socket.fileno())
        if self._settling:
            self._settling.cancel()
        self._doubt_queue(f"{STOPPING} while ZeroMQ's queue held messages")
        if self.options.kind in ("req", "dealer", "pub", "push"):
            unread = 0
            while unread < self.options.limit * (len(self.connections) + 1) and self.receive(self._recv) is not None:
                unread += 1
            self.received += unread
            self.drop(STOPPING, unread)
        self.drops.flush()
