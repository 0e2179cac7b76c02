"""One socket of the bridge on the event loop, with its connections, its counters and its tasks.

ZeroMQ's descriptor is edge-triggered, and each send or receive may consume the edge. So `_refresh` follows each batch.
The bridge has no queues of its own. It reads only while it has room, and ZeroMQ's high-water marks bound the rest.
"""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Final, cast

import zmq
from zmq.utils import z85

from fdn.background import TaskSet, cancel_all, start_task
from fdn.bridge.bodies import BODIES, MessageParts
from fdn.bridge.curve import ProgramKeys
from fdn.bridge.options import BridgeOptions
from fdn.errors import ConfigError, Error
from fdn.messages.drops import DropLog
from fdn.transports.channel import Channel
from fdn.transports.limits import Limits
from fdn.transports.zmq.monitor import Monitor
from fdn.transports.zmq.reactor import Reactor
from fdn.transports.zmq.zap import ZapHandler, guard

__all__ = ("STOPPING", "BridgeSocket")

STOPPING: Final = "the bridge has stopped"
_log = logging.getLogger(__name__)
_BATCH_MAX: Final = 256  # messages before other sockets get a turn
_RETRY_S: Final = 1.0
# Plain numbers, because operations on pyzmq's enums cost more than a send.
_NOW: Final = int(zmq.DONTWAIT)
_MORE: Final = int(zmq.DONTWAIT | zmq.SNDMORE)
_READABLE: Final = int(zmq.POLLIN)
_WRITABLE: Final = int(zmq.POLLOUT)
_COMMON: Final = {
    zmq.LINGER: 1000,
    zmq.MAXMSGSIZE: 64 * 1024 * 1024,  # above a client's limit, so that a request near that limit gets an answer
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 5,
    zmq.TCP_KEEPALIVE_INTVL: 5,
    zmq.TCP_KEEPALIVE_CNT: 3,
}
# With IMMEDIATE, a queue ends with its connection. A restarted program then gets no message of its predecessor.
_ROUTER: Final = zmq.ROUTER, {zmq.IMMEDIATE: 1, zmq.ROUTER_MANDATORY: 1, zmq.ROUTER_HANDOVER: 1}
_DEALER: Final = zmq.DEALER, {zmq.IMMEDIATE: 1}
_COUNTERPARTS: Final[dict[str, tuple[int, dict[zmq.SocketOption, Any]]]] = {
    "req": _ROUTER,
    "dealer": _ROUTER,
    "rep": _DEALER,
    "router": _DEALER,
    "pub": (zmq.SUB, {zmq.SUBSCRIBE: b""}),
    "sub": (zmq.XPUB, {zmq.IMMEDIATE: 1, zmq.XPUB_NODROP: 1}),
    "push": (zmq.PULL, {}),
    "pull": (zmq.PUSH, {zmq.IMMEDIATE: 1}),
}


class BridgeSocket:
    """The counterpart of a program's socket. `stack` closes it.

    Attributes:
        address: The address, with the real port after `bind=0`.
        public_key: The socket's CURVE key in Z85, or empty.
        connections: The opening time of each connection, by descriptor. The handshake may be unfinished.
        on_disconnect: Gets the descriptor and the opening time of a connection that has ended.
        is_writable: For a REP, ROUTER or PULL: whether an admitted program has room for a message.
        is_stopping: Whether the bridge finishes its work.

    Raises:
        ConfigError: The address or a key file cannot be used.
    """

    def __init__(self, options: BridgeOptions, stack: contextlib.AsyncExitStack) -> None:
        self.options = options
        self.body = BODIES[options.body]
        self.loop = asyncio.get_running_loop()
        self.public_key = ""
        self.connections: dict[int, float] = {}
        self.on_disconnect: Callable[[int, float], None] = lambda descriptor, opened_at: None
        self.received = self.sent = 0
        self.drops: DropLog = DropLog(_log.warning, lambda seconds: self.loop.call_later(seconds, self.drops.flush))
        self.is_writable = self.is_stopping = self._is_readable = self._is_stale = False
        self._changed = asyncio.Event()
        self._tasks = TaskSet()
        self._last_frame = zmq.Frame()

        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()  # of its own, because a context has one list of keys
        stack.callback(context.term)
        kind, own = _COUNTERPARTS[options.kind]
        self._socket = stack.enter_context(context.socket(kind))
        self._send = self._socket.send  # bound once, because pyzmq looks up attributes slowly
        self._recv = self._socket.recv
        chosen = {
            zmq.SNDHWM: options.limit,
            zmq.RCVHWM: options.limit,
            zmq.IPV6: options.endpoint.is_ipv6,
            zmq.HEARTBEAT_IVL: int(options.heartbeat * 1000),
        }
        for option, value in (_COMMON | chosen | own).items():
            self._socket.set(option, value)
        reactor = Reactor(self.loop, Limits())
        self._secure(reactor, stack)
        self._monitor = Monitor(reactor, self._socket, Channel.DATA, self._on_event)
        stack.callback(self._monitor.close)
        self.address = self._open()
        self.loop.add_reader(self._socket.fileno(), self._refresh)
        stack.callback(self._close)
        self._refresh()

    def __str__(self) -> str:
        return f"{self.options.kind} {self.address}"

    # -- messages

    async def messages(self, *, outlasts_stop: bool = False) -> AsyncIterator[MessageParts]:
        """Yield the programs' messages, until the bridge stops and no message waits."""
        while self._is_readable or outlasts_stop or not self.is_stopping:
            if not self._is_readable:
                self._changed.clear()
                await self._changed.wait()
            for _ in range(_BATCH_MAX):
                if (frames := self._receive()) is None:
                    break
                yield frames
            else:
                await asyncio.sleep(0)
            self._refresh()

    def send(self, frames: MessageParts) -> int:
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
        self.sent += 1
        return 0

    def send_lossily(self, frames: MessageParts) -> None:
        """Send to each SUB that has room. ZeroMQ then skips each full SUB until that SUB catches up."""
        self._socket.set(zmq.XPUB_NODROP, 0)
        self.send(frames)
        self._socket.set(zmq.XPUB_NODROP, 1)

    def drop(self, reason: object, count: int = 1) -> None:
        """Count and log lost messages."""
        self.drops.report("message", str(self), reason, count)

    def _receive(self) -> MessageParts | None:
        try:
            frame = self._recv(_NOW, False)
        except zmq.Again:
            return None
        frames = [frame.bytes]
        while frame.more:
            frame = self._recv(_NOW, False)
            frames.append(frame.bytes)
        self._last_frame = frame
        self.received += 1
        return frames

    # -- connections

    def source(self) -> int | None:
        """Return the descriptor of the last message's connection, or None if ZeroMQ does not tell it."""
        self._monitor.catch_up()  # an earlier connection may have had this descriptor
        try:
            return self._last_frame.get(zmq.SRCFD)
        except zmq.ZMQError:  # the messages of ZMTP 2.0 have no metadata
            return next(iter(self.connections)) if len(self.connections) == 1 else None

    def hang_up(self) -> None:
        """End all connections. ZeroMQ connects again, but a frozen program finishes no handshake."""
        self._monitor.catch_up()
        for descriptor in self.connections:
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as connection:
                connection.shutdown(socket.SHUT_RDWR)

    def _on_event(self, event: int, value: int) -> None:
        if event in (zmq.EVENT_ACCEPTED, zmq.EVENT_CONNECTED):
            self.connections[value] = self.loop.time()
        elif event == zmq.EVENT_DISCONNECTED and value in self.connections:
            self.on_disconnect(value, self.connections.pop(value))
        elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            _log.warning("%s: a handshake has failed; check the program's socket type and CURVE keys", self)
        self._changed.set()

    def _secure(self, reactor: Reactor, stack: contextlib.AsyncExitStack) -> None:
        programs = self.options.keys or self.options.server
        if self.options.secret is None or programs is None:
            return
        keys = ProgramKeys(self.options.secret, programs)
        self.public_key = z85.encode(keys.public).decode()
        if self.options.server:
            self._socket.set(zmq.CURVE_SERVERKEY, keys.listeners()[0])
            self._socket.set(zmq.CURVE_PUBLICKEY, keys.public)
            self._socket.set(zmq.CURVE_SECRETKEY, keys.secret)
        else:
            stack.callback(ZapHandler(self._socket.context, reactor, keys).close)
            stack.callback(self._socket.close)  # first, because libzmq admits every key without the handler
            guard(self._socket, keys)

    def _open(self) -> str:
        endpoint = self.options.endpoint
        try:
            if not self.options.binds:
                self._socket.connect(str(endpoint))
                return str(endpoint)
            if endpoint.scheme == "ipc" and _is_taken(endpoint.host):
                raise zmq.ZMQError(zmq.EADDRINUSE)
            self._socket.bind(str(endpoint))
        except zmq.ZMQError as error:
            hint = "name a free address of this machine; if the program binds this address, write connect="
            raise ConfigError(f"{endpoint} cannot be used: {zmq.strerror(error.errno or 0)}", hint=hint) from None
        return self._socket.get_string(zmq.LAST_ENDPOINT)

    # -- waiting

    async def until(self, is_met: Callable[[], object]) -> None:
        """Wait until a condition on this socket's state is met, or the bridge stops."""
        while not is_met() and not self.is_stopping:
            self._changed.clear()
            await self._changed.wait()

    async def during(self, work: Coroutine[Any, Any, None], holds: Callable[[], object]) -> None:
        """Run `work`, and cancel it when a condition on this socket's state ends, or the bridge stops."""
        task = start_task(work, self.loop)
        task.add_done_callback(lambda _: self._changed.set())
        try:
            await self.until(lambda: task.done() or not holds())
        finally:
            await cancel_all(task)
        if not task.cancelled():
            task.result()

    async def persist(self, work: Callable[[], Awaitable[object]]) -> None:
        """Repeat `work` until the bridge stops. An outage or a missing permission is logged, and may pass."""
        logged = ""
        while not self.is_stopping:
            try:
                await work()
                logged = ""
            except Error as error:
                if logged != (logged := error.wire_code):
                    _log.warning("%s tries again every second: %s", self, error)
                await asyncio.sleep(_RETRY_S)

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task that `stop` waits for."""
        return self._tasks.keep(start_task(work, self.loop))

    async def stop(self, grace_s: float) -> None:
        """End this socket's waits, and let the spawned tasks finish. Cancel the tasks that outlast `grace_s`."""
        self.is_stopping = True
        self._changed.set()
        ends_at = self.loop.time() + grace_s
        while self._tasks and self.loop.time() < ends_at:
            await asyncio.wait(self._tasks, timeout=ends_at - self.loop.time())
        await cancel_all(*self._tasks)

    def _refresh(self) -> None:
        self._is_stale = False
        if not self._socket.closed:
            events = cast(int, self._socket.get(zmq.EVENTS))
            state = bool(events & _READABLE), bool(events & _WRITABLE)
            if state != (self._is_readable, self.is_writable):
                self._is_readable, self.is_writable = state
                self._changed.set()

    def _close(self) -> None:
        self.loop.remove_reader(self._socket.fileno())
        if self.options.kind not in ("sub", "pull"):
            self.drop(STOPPING, sum(self._receive() is not None for _ in range(self.options.limit)))
        self.drops.flush()


def _is_taken(path: str) -> bool:
    """Return whether a path holds a file or a live socket. libzmq would delete either."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(_RETRY_S)
        return os.path.isfile(path) or probe.connect_ex(path) == 0
