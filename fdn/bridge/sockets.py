"""The ZeroMQ socket with which the bridge talks to programs, on the event loop.

ZeroMQ's descriptor is edge-triggered, and each send or receive may consume the edge. So `_refresh` reads the socket's
state after each batch.

The bridge reads only while it has capacity, and ZeroMQ's high-water marks bound the number of other messages.
`fdn.bridge.large_messages` bounds their bytes.

ZeroMQ discards a connection's queue when the connection ends. So a queued message counts as sent only once no
connection is *congested*, which means that its kernel buffer is full.

The caller of `send` raises `queued`, and this module moves each such message to a final counter of `BridgeEnd`:

- To `sent`, if the message has been queued for `_SETTLE_S`, and `_settle` finds no congested connection.
- To `unknown`, with all queued messages, if a congested connection ends, or `send_lossily` has skipped a SUB.
- At the close, to `sent` if every program confirms its last bytes (`fdn.bridge.goodbyes`), and otherwise to `unknown`.

Where libzmq could discard a closing program's last messages, `fdn.bridge.relay` owns the programs' connections.
"""

import asyncio
import collections
import contextlib
import errno
import functools
import os
import socket
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Any, Final, TypeAlias, cast

import zmq
import zmq.backend
from zmq.utils import z85

from fdn.bridge.bodies import BODIES, MESSAGE_BYTES_MAX, MessageParts, Oversized
from fdn.bridge.bridge_end import STOPPING, BridgeEnd, is_taken, unusable
from fdn.bridge.connections import ProgramConnections, borrowed
from fdn.bridge.curve import ProgramKeys
from fdn.bridge.goodbyes import POLL_S, Goodbyes, cork
from fdn.bridge.large_messages import FRAME_BYTES, LARGE_BYTES, FrameReleases, ReadAhead
from fdn.bridge.options import BridgeOptions
from fdn.bridge.relay import ProgramRelay
from fdn.scopes.background import cancel_all, start_task
from fdn.transports.descriptors import require_descriptors
from fdn.transports.endpoint import Endpoint
from fdn.transports.limits import Limits
from fdn.transports.offload import offload
from fdn.transports.zmq.reactor import Reactor
from fdn.transports.zmq.zap import ZapHandler, require_curve

__all__ = ("BridgeSocket",)

_BATCH_MAX: Final = 256  # messages before other sockets get a turn
_SETTLE_S: Final = 0.05  # the time in which ZeroMQ's thread writes its queue to an uncongested connection
_CONGESTED_S: Final = 0.005  # between two checks of a congested connection
_LINGER_S: Final = 1.0  # the least time in which a closing socket writes its queue, and counts its unread messages
_SILENT_S: Final = 0.5  # a stopping bridge waits this long for the next bytes of a program that does not close
_ENVELOPE_BYTES_MAX: Final = 1024  # the bytes that an oversized message keeps of each frame
_COPIED_BYTES_MAX: Final = 4096  # the bytes of a message that are copied before its size is known
_QUEUE_BYTES: Final = 64 * 1024 * 1024  # the bytes of large messages in one queue, for each 1,000 of `limit`
_SHARED_FACTOR: Final = 4  # for a queue that several programs share
# A lower high-water mark costs more for each small message. A PUSH and a durable PUB may wait long, so they get the
# lowest.
_RECEIVING_HWMS: Final = {"push": 32, "pub": 256, "dealer": 128}
_AHEAD_S: Final = 0.02  # the interval of the check whether the bridge is busy, and should read ahead
_REFILL_S: Final = 0.001  # the time in which ZeroMQ's thread refills its queue
# Values of `options.kind`: the programs that send requests, and all programs that send unprompted.
_CALLERS: Final = ("req", "dealer")
_SENDERS: Final = (*_CALLERS, "pub", "push")
_ALL_PROGRAMS: Final = b""  # stands in for a routing id
# Plain numbers, because operations on pyzmq's enums cost more than a send.
_NOW: Final = int(zmq.DONTWAIT)
_MORE: Final = int(zmq.DONTWAIT | zmq.SNDMORE)
_EVENTS: Final = int(zmq.EVENTS)
_READABLE: Final = int(zmq.POLLIN)
_WRITABLE: Final = int(zmq.POLLOUT)
_COMMON: Final = {
    zmq.LINGER: 0,
    zmq.MAXMSGSIZE: MESSAGE_BYTES_MAX,
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 5,
    zmq.TCP_KEEPALIVE_INTVL: 5,
    zmq.TCP_KEEPALIVE_CNT: 3,
}
# With IMMEDIATE, a queue ends with its connection. A restarted program then gets no message of its predecessor.
_ROUTER: Final = zmq.ROUTER, {zmq.IMMEDIATE: 1, zmq.ROUTER_MANDATORY: 1, zmq.ROUTER_HANDOVER: 1}
_DEALER: Final = zmq.DEALER, {zmq.IMMEDIATE: 1}
_Counterpart: TypeAlias = tuple[int, dict[zmq.SocketOption, Any]]  # a socket type with its own options
# By `options.kind`, which is the type of the *program's* socket: the socket that the bridge opens for it.
_COUNTERPARTS: Final[dict[str, _Counterpart]] = {
    "req": _ROUTER,
    "dealer": _ROUTER,
    "rep": _DEALER,
    "router": _DEALER,
    "pub": (zmq.SUB, {zmq.SUBSCRIBE: b""}),
    "sub": (zmq.XPUB, {zmq.IMMEDIATE: 1, zmq.XPUB_NODROP: 1}),
    "push": (zmq.PULL, {}),
    "pull": (zmq.PUSH, {zmq.IMMEDIATE: 1}),
}


class BridgeSocket(BridgeEnd):
    """The bridge's counterpart of a program's socket, such as a ROUTER for a REQ. `stack` closes it.

    Attributes:
        connections: The connections of the programs.
        is_writable: For a REP, ROUTER or PULL: whether a program that has passed its handshake can accept a message.
        queued: The messages in ZeroMQ's queue that will count as sent. The caller of `send` adds its message.
        last_bytes: The size of the last received message.
        receiving_hwm: The number of messages that ZeroMQ holds for each connection.
        overfull: The routing ids whose large messages in ZeroMQ's queue exceed `queue_bytes_max`. For a SUB or PULL, it
            holds one id for all programs, and `send` then refuses large messages.
        on_capacity: Runs when an id has left `overfull`.

    Raises:
        ConfigError: An address or a key file cannot be used.
    """

    def __init__(self, options: BridgeOptions, stack: contextlib.AsyncExitStack) -> None:
        super().__init__(options)
        self.body = BODIES[options.body]
        self.queued = self.last_bytes = 0
        # `_is_stale`: a send may have consumed the edge, and a `_refresh` is scheduled. `_is_lossy`: `send_lossily` has
        # skipped a SUB, so the queued messages will count as unknown.
        self.is_writable = self._is_readable = self._is_stale = self._is_lossy = False
        waits_like = "push" if options.kind == "pub" and options.durable else options.kind
        self.receiving_hwm = min(_RECEIVING_HWMS.get(waits_like, options.limit), options.limit)
        self._is_busy = False  # whether the consumer of `messages` is working on a message
        self._read_ahead_timer: asyncio.TimerHandle | None = None
        self.overfull: set[bytes] = set()
        self.on_capacity: Callable[[], None] = lambda: None
        # the bytes of large messages in ZeroMQ's queue, by routing id
        self._unsent_bytes = collections.Counter[bytes]()
        self._releases = FrameReleases(self.loop, self._refresh)
        self._stack = stack
        # The last frame received, whose metadata `source` and `source_type` read.
        self._last_frame = zmq.Frame()
        # The descriptors that were congested at the last check.
        self._congested: set[int] = set()
        self._congestion_timer: asyncio.TimerHandle | None = None
        self._aged = 0  # the part of `queued` that is older than `_SETTLE_S` at the next check
        self._settling: asyncio.TimerHandle | None = None
        self._ends_at = 0.0  # the end of a stop's grace period
        self._unread = 0  # the messages that a stop has discarded
        self._goodbyes = Goodbyes()

        require_descriptors()
        # one context for each socket, because a context has one ZAP handler, and so one list of keys
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._relay: ProgramRelay | None = None
        self._last_connections: list[socket.socket] = []  # copies of libzmq's descriptors, which outlive its close
        relay_stack = contextlib.AsyncExitStack()
        stack.push_async_exit(relay_stack)
        stack.push_async_callback(self._terminate)
        reactor = Reactor(self.loop, Limits())
        programs = options.keys or options.server
        self._keys = ProgramKeys(options.secret, programs) if options.secret and programs else None
        if self._keys:
            self.public_key = z85.encode(self._keys.public).decode()
        # the handler must outlive the socket, because libzmq admits every key without it
        if self._keys and options.keys:
            stack.callback(ZapHandler(self._context, reactor, self._keys).close)
        self._socket = stack.enter_context(self.new_socket())
        # Bound once, because pyzmq looks up attributes slowly. Its `send` in Python only adds unused options.
        self._send: Callable[[Any, int], object] = functools.partial(zmq.backend.Socket.send, self._socket)
        self._recv = self._socket.recv
        self._ahead = ReadAhead(self._recv)
        dials = not options.binds and not _needs_relay(options)
        self.connections = ProgramConnections(self, self._socket, reactor, self._refresh, dials=dials)
        self.connections.on_disconnect.append(self._on_disconnect)
        stack.callback(self.connections.close)
        if _needs_relay(options):
            self._relay = ProgramRelay(self, self._socket, relay_stack)
            self.addresses = self._relay.addresses
            if self._keys:
                self._keys.find_host = self._relay.newest_hosts
        else:
            self.addresses = [*map(self._open, options.endpoints)]
        self.loop.add_reader(self._socket.fileno(), self._refresh)
        stack.callback(self._close)
        self._refresh()

    def new_socket(self, counterpart: _Counterpart | None = None) -> "zmq.Socket[bytes]":
        """Return an unconnected socket with this socket's options and keys, and by default with its type."""
        options = self.options
        kind, own = counterpart or _COUNTERPARTS[options.kind]
        made = self._context.socket(kind)
        chosen = {
            zmq.SNDHWM: options.limit,
            zmq.RCVHWM: self.receiving_hwm,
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
            require_curve(made, self._keys)
        return made

    @property
    def queue_bytes_max(self) -> int:
        """The limit in bytes of each of this socket's queues."""
        kind = self.options.kind
        is_shared = kind == "sub" or (kind == "pull" and len(self.connections) > 1)
        # A `limit` above 1,000 raises the bytes in proportion; a lower one does not reduce them.
        return _QUEUE_BYTES * max(self.options.limit, 1000) // 1000 * (_SHARED_FACTOR if is_shared else 1)

    # -- messages

    async def messages(self, is_busy: Callable[[], object] = bool) -> AsyncIterator[MessageParts]:
        """Yield the programs' messages. After a stop, end when no message is under way, and `is_busy` returns false."""
        ahead = self._ahead
        # ZeroMQ holds fewer messages than `limit` promises, so the read-ahead buffer holds the rest.
        reads_ahead = self.receiving_hwm < self.options.limit
        while self._is_readable or not self.is_stopping or is_busy() or self._expects_input():
            if not self._is_readable:
                self.changed.clear()
                await self.changed.wait()
            self._is_busy = reads_ahead
            if reads_ahead and self._read_ahead_timer is None:
                self._read_ahead_timer = self.loop.call_later(_AHEAD_S, self._read_ahead)
            for _ in range(_BATCH_MAX):
                if (frames := self.receive(ahead.recv if ahead.frames else self._recv)) is None:
                    break
                yield frames
            else:
                await asyncio.sleep(0)
            self._is_busy = False
            self._refresh()

    def _expects_input(self) -> bool:
        """Return whether a stopping bridge may still get a message from the relay."""
        if self._relay is None:
            return False
        if self.options.kind in _CALLERS:
            is_expected = bool(self._relay) and self._relay.quiet_s() < _REFILL_S
            if not is_expected:
                self._relay.stop_reading()
        else:  # libzmq ends each connection after its last message
            is_expected = bool(self._relay)
        self._refresh()
        return is_expected or self._is_readable

    def _read_ahead(self) -> None:
        """Move messages from ZeroMQ's queue to the read-ahead buffer while the consumer of `messages` is busy."""
        self._read_ahead_timer = None
        if self._is_busy:
            count_max = (self.options.limit - self.receiving_hwm) * max(1, len(self.connections))
            has_read = self._ahead.fill(count_max, self.queue_bytes_max)
            self._read_ahead_timer = self.loop.call_later(_REFILL_S if has_read else _AHEAD_S, self._read_ahead)
            self._refresh()

    def receive(self, recv: Callable[[int, bool], Any]) -> MessageParts | None:
        """Read one message with a socket's `recv`, or return None. An oversized message is not copied.

        `recv` is called with the flags and `copy=False`, both by position.
        """
        try:
            frame = recv(_NOW, False)
        except zmq.Again:
            return None
        size = len(frame)
        parts = []
        while size <= _COPIED_BYTES_MAX:
            parts.append(frame.bytes)
            if not frame.more:
                self._last_frame = frame
                self.last_bytes = size
                return parts
            frame = recv(_NOW, False)
            size += len(frame) + FRAME_BYTES
        return self._receive_rest(recv, parts, frame, size)

    def _receive_rest(
        self, recv: Callable[[int, bool], Any], parts: MessageParts, frame: zmq.Frame, size: int
    ) -> MessageParts:
        """Receive the rest of a large message, and copy it only if it is within the size limit.

        `size` includes `parts` and `frame`.
        """
        frames = [frame]
        while frame.more:
            frame = recv(_NOW, False)
            size += len(frame) + FRAME_BYTES
            if size <= MESSAGE_BYTES_MAX:
                frames.append(frame)
        self._last_frame = frame
        self.last_bytes = size
        if size <= MESSAGE_BYTES_MAX:
            return [*parts, *(it.bytes for it in frames)]
        # The `?` frame stands for the discarded frames, so that a body always follows the envelope.
        return Oversized([*parts, *(bytes(it.buffer[:_ENVELOPE_BYTES_MAX]) for it in frames), b"?"])

    def send(self, frames: MessageParts) -> int:
        """Queue a message. Return 0, `EAGAIN` for a full queue, or `EHOSTUNREACH` for a caller that is gone."""
        # Large requests to a REP or ROUTER skip the byte accounting, because `concurrency` bounds them.
        if (size := sum(map(len, frames))) > LARGE_BYTES and not self.options.is_replier:
            return self._send_large(frames, size)
        return self._queue(frames)

    def _queue(self, frames: Sequence[Any]) -> int:
        if not self._is_stale:
            self._is_stale = True
            self.loop.call_soon(self._refresh)
        try:
            for frame in frames[:-1]:
                self._send(frame, _MORE)
            self._send(frames[-1], _NOW)
        except zmq.ZMQError as error:
            self.is_writable = False
            self.changed.set()
            return cast(int, error.errno)
        return 0

    def _send_large(self, frames: MessageParts, size: int) -> int:
        """Queue a large message, and count its bytes until ZeroMQ releases it. Return the same values as `send`."""
        kind = self.options.kind
        if kind == "sub" and self.overfull and len(self.connections.congested()) < len(self.connections):
            # Only a disconnection could free the bytes of one SUB, and a refusal would hit the other SUBs too.
            self.warn("a slow SUB keeps %d MB in memory; lower limit=", self._unsent_bytes[_ALL_PROGRAMS] // 10**6)
        elif kind not in _CALLERS and self.overfull:
            self.is_writable = False
            return errno.EAGAIN
        program = frames[0] if kind in _CALLERS else _ALL_PROGRAMS
        last = memoryview(frames[-1])
        lent = [zmq.Frame(it, copy=False) if len(it) > LARGE_BYTES else it for it in frames[:-1]]
        if not (failure := self._queue([*lent, zmq.Frame(last, copy=False)])):
            self._releases.watch(last, functools.partial(self._count_unsent, program, -size))
            self._count_unsent(program, size)
        return failure

    def _count_unsent(self, program: bytes, size: int) -> None:
        unsent = self._unsent_bytes[program] = self._unsent_bytes[program] + size
        if not unsent:
            del self._unsent_bytes[program]
        if unsent >= self.queue_bytes_max:
            self.overfull.add(program)
        # Hysteresis: a program stays overfull until it is below half of the limit.
        elif program in self.overfull and 2 * unsent < self.queue_bytes_max:
            self.overfull.remove(program)
            self.on_capacity()

    def send_lossily(self, frames: MessageParts) -> None:
        """Send to each SUB that is not full. ZeroMQ then skips each full SUB until that SUB catches up."""
        self._socket.set(zmq.XPUB_NODROP, 0)
        self.send(frames)
        self._socket.set(zmq.XPUB_NODROP, 1)
        self._is_lossy = True

    def subscribe(self, prefix: bytes) -> None:
        """Send the PUBs a further subscription."""
        if not self._socket.closed:
            self._socket.set(zmq.SUBSCRIBE, prefix)
            self._refresh()

    def disconnect_all(self) -> None:
        """End all connections. The programs connect again, but a frozen program finishes no handshake."""
        (self.connections if self._relay is None else self._relay).disconnect_all()

    def source(self) -> int | None:
        """Return the descriptor of the last message's connection, or None if ZeroMQ does not report it."""
        self.connections.catch_up()  # an earlier connection may have had this descriptor
        return self.last_descriptor()

    def last_descriptor(self) -> int | None:
        """Return the descriptor as `source` does, but without updating `connections`."""
        try:
            return self._last_frame.get(zmq.SRCFD)
        except zmq.ZMQError:  # the messages of ZMTP 2.0 have no metadata
            return next(iter(self.connections)) if len(self.connections) == 1 else None

    def source_type(self) -> str:
        """Return the socket type of the last message's sender, such as `ROUTER`, or "" if ZeroMQ does not report it."""
        try:
            return str(self._last_frame.get("Socket-Type"))
        except zmq.ZMQError:
            return ""

    # -- the stop

    async def stop(self, grace_s: float) -> None:
        """Take the messages that are under way, and let the tasks finish and ZeroMQ's queue drain, within `grace_s`."""
        self._ends_at = self.loop.time() + grace_s
        is_sender = self.options.kind in _SENDERS
        ending = start_task(self._end_input(self._relay, grace_s)) if self._relay is not None and is_sender else None
        try:
            await super().stop(grace_s)
            if is_sender:
                await self._drop_unread()
        finally:
            if ending:
                await cancel_all(ending)
        # A caller's last replies must leave together with the end of file.
        while self.queued and self.loop.time() < self._ends_at and self.options.kind not in _CALLERS:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    def stop_reading(self) -> None:
        """Let a stopping bridge take no further bytes from the callers, where the relay can hold them back."""
        if self._relay is not None:
            self._relay.stop_reading()

    def cork(self) -> None:
        """Delay the next messages until the close, so that a REQ learns of the close before it sends again."""
        if self._relay is not None:
            self._relay.cork(self._goodbyes.add)
            return
        self.connections.catch_up()
        for descriptor in self.connections:
            with contextlib.suppress(OSError), borrowed(descriptor) as connection:
                cork(connection)

    def hang_up_except(self, descriptors: Collection[int | None]) -> None:
        """End the other connections now, which must have no queued message. An idle REQ could send at any moment."""
        if self.queued or None in descriptors:
            return
        self.connections.catch_up()
        for descriptor in self.connections.keys() - descriptors:
            with contextlib.suppress(OSError), borrowed(descriptor) as connection:
                connection.shutdown(socket.SHUT_WR)

    async def _end_input(self, relay: ProgramRelay, grace_s: float) -> None:
        """Bring the programs' messages to an end. Callers keep their connections for the replies."""
        relay.stop_connecting()
        is_caller = self.options.kind in _CALLERS
        if not is_caller:
            relay.hang_up()
        while True:
            await asyncio.sleep(_REFILL_S if is_caller else POLL_S)
            self.changed.set()  # `_expects_input` has no signal
            if is_caller and self.loop.time() >= self._ends_at - grace_s / 2:
                relay.stop_reading()
            elif not is_caller and relay.quiet_s() >= min(_SILENT_S, grace_s / 2):
                relay.end_input()

    async def _drop_unread(self) -> None:
        """Count the messages that the grace period has left. The time limit ends that even if a program goes on."""
        if self.options.kind in _CALLERS:
            self.stop_reading()
        ends_at = self.loop.time() + _LINGER_S
        self._refresh()
        while self._is_readable or self._expects_input():
            if self.loop.time() >= ends_at:
                self.warn("further messages are lost, because the programs have kept sending during the stop")
                break
            self._discard(_BATCH_MAX)
            await asyncio.sleep(0)

    def _discard(self, count_max: int) -> None:
        """Read messages only to count them."""
        for _ in range(count_max):
            if self.receive(self._ahead.recv if self._ahead.frames else self._recv) is None:
                break
            self._unread += 1
        self._refresh()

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
        """Read the socket's readiness, and wake the waiters if it has changed."""
        self._is_stale = False
        if not self._socket.closed:
            events = cast(int, self._socket.get(_EVENTS))
            state = bool(events & _READABLE or self._ahead.frames), bool(events & _WRITABLE) and not self.overfull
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
        self._watch_congestion()
        if not self._congested and self._is_lossy:
            self._count_queue_unknown("a SUB was too slow")
        elif not self._congested:
            self.sent += self._aged
            self.queued -= self._aged
        if self.is_stopping:
            self.changed.set()
        self._settle_later()

    def _watch_congestion(self) -> None:
        """Follow congested connections closely, because a program may read its last message and leave at once."""
        if self._congestion_timer:
            self._congestion_timer.cancel()
        self.connections.catch_up()
        self._congested = self.connections.congested()
        if self._congested and self.queued:
            self._congestion_timer = self.loop.call_later(_CONGESTED_S, self._watch_congestion)

    def _on_disconnect(self, descriptor: int, opened_at: float) -> None:
        if descriptor in self._congested:
            self._congested.remove(descriptor)
            self._count_queue_unknown("a program has left while ZeroMQ's queue held messages")

    def _count_queue_unknown(self, reason: str) -> None:
        """Count all messages in ZeroMQ's queue as possibly lost."""
        self.count_unknown(reason, self.queued)
        self.queued = self._aged = 0
        self._is_lossy = False

    def _close(self) -> None:
        if self.options.kind in _SENDERS:
            self._discard(len(self._ahead.frames) + self.options.limit * (len(self.connections) + 1))
            self.received += self._unread
            self.drop(STOPPING, self._unread)
        self.loop.remove_reader(self._socket.fileno())
        for timer in (self._settling, self._congestion_timer, self._read_ahead_timer):
            if timer:
                timer.cancel()
        self._ends_at = max(self._ends_at, self.loop.time() + _LINGER_S * bool(self.queued))
        self._socket.set(zmq.LINGER, 1 + int(1000 * max(0.0, self._ends_at - self.loop.time())))
        self.connections.catch_up()
        # A REP or ROUTER has confirmed each request by its reply.
        for descriptor in self.connections if self._relay is None and not self.options.is_replier else ():
            with contextlib.suppress(OSError):
                self._last_connections.append(socket.socket(fileno=os.dup(descriptor)))

    async def _terminate(self) -> None:
        """Let the closed socket write its queue, wait for the programs' confirmations, and count the last messages."""
        await offload(self._context.term)
        for connection in self._last_connections:
            self._goodbyes.add(connection)
        while self._relay and self.loop.time() < self._ends_at:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        is_written = self.loop.time() < self._ends_at
        is_confirmed = await self._goodbyes.confirm(self._ends_at)
        if is_written and is_confirmed and not self._is_lossy:
            self.sent += self.queued
            self.queued = 0
        elif self.queued:
            self._count_queue_unknown(f"{STOPPING} before a program took them")
        elif not is_confirmed:
            self.warn("the last messages may be lost: %s before a program took them", STOPPING)
        if self._goodbyes.has_unread_input and self.options.kind in _CALLERS:
            self.warn("requests that arrived during the stop may be lost, unread")
        self.drops.flush()
        self.log_unknown()


def _needs_relay(options: BridgeOptions) -> bool:
    """Return whether libzmq could discard messages of the socket's programs.

    A REQ has one open request, which fills no queue. So a TCP listener for REQs spares their round trips the relay.
    """
    if options.kind == "req":
        return not options.binds or any(it.scheme == "ipc" for it in options.endpoints)
    if options.is_replier:  # without ids, a dialled ROUTER gets each request on a connection of its own
        return not options.binds and (options.envelope or options.kind) in ("id", "rep")
    return options.kind in _SENDERS
