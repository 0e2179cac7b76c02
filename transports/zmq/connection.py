"""An outgoing ZeroMQ connection: a DEALER socket that dials once and never reconnects.

The events of the socket monitor move it from DIALLING to GREETING (TCP is connected) to CONNECTED (ZMTP is done). A
listener that hangs up on a CURVE key sends it back to DIALLING. Any state can end in OVER, which is final.

A large message may take a *detour* (`fdn.transports.detours`), while this socket carries only a placeholder. *Staging*
passes it through an *area* of shared memory. *Stripes* are further TCP connections to the same listener, on which a
chunk costs half of its size in credit. The base class `SendQueue` queues and batches the messages, and calls `_write`.
"""

import asyncio
import enum
import os
from collections import deque
from collections.abc import Callable, Sequence

import zmq

from fdn.transports.batch_intake import Intake
from fdn.transports.buffer_ownership import owned
from fdn.transports.channel import Channel
from fdn.transports.chunk_window import ChunkWindow
from fdn.transports.connection_send_queue import SendQueue
from fdn.transports.detours import DETOUR_BYTES_MIN, StagingBudget, is_large
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid
from fdn.transports.keys import PEER_LACKS_KEYS, Keys
from fdn.transports.limits import Limits
from fdn.transports.parcel import Buffer
from fdn.transports.resolver import resolver
from fdn.transports.stall_aware_timeout import StallAwareTimeout
from fdn.transports.task_start import start_task
from fdn.transports.transport import Batch, ConnectionEvent, ConnectionStats, EventKind, OnEvent, Receive
from fdn.transports.zmq.detour_outlets import DialStripe, StagingOutlet, StripeOutlet
from fdn.transports.zmq.dial_diagnosis import lacks_keys, probe, resolve
from fdn.transports.zmq.monitor import Monitor
from fdn.transports.zmq.reactor import Reactor, SocketPump
from fdn.transports.zmq.sockets import make_socket, milliseconds, read_message, send_frame, send_message
from fdn.transports.zmq.tcp_backoff import backoff_s, bound_backoff, unacknowledged_bytes
from fdn.transports.zmq.tcp_path import sample_window, tcp_path
from fdn.transports.zmq.unread_limit import ConnectionTally, Traffic, received_bytes, shut_down_connection

__all__ = ("ZmqConnection",)

_HANDSHAKE_FAILURES = {
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): "it ended the ZMTP handshake",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "the peer's ZMTP is incompatible",
}
_HUNG_UP = (zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, zmq.EVENT_DISCONNECTED)
_NEVER_MS = 2**31 - 1  # the largest value that `RECONNECT_IVL` accepts


class _State(enum.Enum):
    DIALLING = enum.auto()  # resolving, or waiting for TCP
    GREETING = enum.auto()  # TCP is connected, the ZMTP handshake runs
    CONNECTED = enum.auto()
    OVER = enum.auto()


class ZmqConnection(SendQueue):
    """See `fdn.transports.transport.Connection`.

    Messages queued for a peer's earlier process must not reach the restarted peer, so libzmq must never reconnect by
    itself. `RECONNECT_IVL=-1` and `IMMEDIATE=1` cannot be used for that. With either, libzmq (4.3.5) discards unread
    messages when the peer closes: last replies, a REFUSED, a BYE. So the reconnect interval is 24 days, and the socket
    is closed at the first disconnect event.

    Until the handshake is done, messages stay in the send queue, where they can expire and are counted.

    Raises:
        EndpointInvalid: libzmq refuses the endpoint, or no key of the peer is authorised.
    """

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        reactor: Reactor,
        limits: Limits,
        channel: Channel,
        endpoint: Endpoint,
        receive: Receive,
        on_event: OnEvent,
        on_closed: Callable[["ZmqConnection"], None],
        keys: Keys | None = None,
        peer: str = "",
        dial_stripe: DialStripe | None = None,
    ) -> None:
        super().__init__(reactor.loop, limits)
        self._reactor = reactor
        self._dial_stripe = dial_stripe
        self._detour: StagingOutlet | StripeOutlet | None = None
        self._takes_detours = False
        self._endpoint = endpoint
        self._on_event = on_event
        self._on_closed = on_closed
        self._intake = Intake(str(endpoint), receive, limits)
        self._key: bytes | None = None  # the public key that the listener must hold
        self._other_keys: list[bytes] = []  # the peer's further keys, which are tried next
        self._state = _State.DIALLING
        # the TCP socket inside libzmq; -1 until TCP is connected
        self._descriptor = -1
        self._first_round_trip_s = 0.0  # of TCP's handshake
        self._is_remote = not endpoint.is_loopback
        self._chunk_window: ChunkWindow | None = None
        self._port = 0  # the local port
        # counts received and read bytes, for the limit on unread data
        self._tally = ConnectionTally(keys is not None, reactor.loop.time())
        # Messages that met EAGAIN although the socket had reported that it was writable.
        self._held: deque[tuple[bytes, Sequence[Buffer]]] = deque()
        # the resolved addresses that are left to try, the current one first
        self._targets: list[Endpoint] = []
        # the running name resolution or diagnosis of a failure
        self._task: asyncio.Task[None] | None = None
        self._socket = make_socket(context, zmq.DEALER, channel, endpoint, limits)
        self._socket.set(zmq.RECONNECT_IVL, _NEVER_MS)
        # Our own timers distinguish a timeout from a refusal. libzmq's would fire at the same moment, and report only a
        # failure.
        self._socket.set(zmq.HANDSHAKE_IVL, 0)
        if keys is not None:
            self._socket.set(zmq.CURVE_PUBLICKEY, keys.public)
            self._socket.set(zmq.CURVE_SECRETKEY, keys.secret)
            self._other_keys = list(keys.listeners(peer))
            if not self._other_keys:
                self._socket.close(0)
                raise EndpointInvalid(str(endpoint), f"cannot be dialled: no key of {peer or 'any node'} is authorised")
            self._take_key()
        self._monitor = Monitor(reactor, self._socket, channel, self._on_monitor)
        self._pump = SocketPump(reactor, self._socket, channel, self._read, self._on_writable)
        detail = f"no answer within connect_timeout_s={limits.connect_timeout_s:g}"
        self._timer = StallAwareTimeout(self._loop, limits.connect_timeout_s, lambda: self._on_timeout(detail))
        self._resolving = endpoint.is_name
        if self._resolving:
            self._task = start_task(self._resolve(), self._loop)
        else:
            self._targets = [endpoint]
            try:
                self._attempt()
            except EndpointInvalid:
                self._shut_down()
                raise

    @property
    def endpoint(self) -> str:
        return str(self._endpoint)

    @property
    def descriptor(self) -> int:
        """The TCP socket inside libzmq; -1 until TCP is connected."""
        return self._descriptor

    @property
    def round_trip_s(self) -> float:
        path = tcp_path(self._descriptor) if self._is_remote and self._state is _State.CONNECTED else None
        return self._first_round_trip_s if path is None else path.round_trip_s

    @property
    def backoff_s(self) -> float:
        return max(backoff_s(self._descriptor), 0.0 if self._detour is None else self._detour.backoff_s)

    @property
    def is_transmitting(self) -> bool:
        """See `Connection.is_transmitting`. While libzmq has a backlog, it keeps the kernel's buffer filled."""
        is_striping = isinstance(self._detour, StripeOutlet) and self._detour.is_transmitting
        return is_striping or bool(self._held) or unacknowledged_bytes(self._descriptor) > 0

    @property
    def is_host_silent(self) -> bool:
        if self._descriptor < 0:
            return not self._resolving
        return self._state is not _State.OVER and backoff_s(self._descriptor) > 0

    @property
    def lingers_until(self) -> float | None:
        """Loop time until which a closed connection may still be sending, or None while it is open."""
        return self._linger_until

    def unread(self, traffic: Traffic) -> tuple[dict[int, int], int]:
        """Return the received but unread bytes by descriptor; see `ListenerTallies.measure`.

        Called by another thread.
        """
        descriptor, tally = self._descriptor, self._tally
        counted = received_bytes(descriptor, self._endpoint.port)
        if counted is None:
            return {}, 0
        self._port, tally.received = counted
        # the 0 is the unread bytes of ended connections, which only a listener has
        return {descriptor: tally.unread_bytes(self._loop.time())}, 0

    def shut(self, descriptor: int) -> str:
        """Shut the connection down for too much unread data, and return the peer's address.

        Called by another thread.
        """
        return shut_down_connection(descriptor, self._port)

    def stats(self) -> ConnectionStats:
        return self._stats(self._intake)

    def use_detour(self, staging: StagingBudget | None, stripes: int) -> None:
        self._takes_detours = True
        if staging is not None:
            self._detour = StagingOutlet(staging, self._loop, self._endpoint.port, self._write)
        elif stripes > 1:
            self.add_stripes(stripes)

    def add_stripes(self, count: int) -> bool:
        if isinstance(self._detour, StagingOutlet) and self._detour.is_declined():
            self._end_detour()
        if self._detour is None and self._takes_detours and self._dial_stripe is not None:
            self._detour = StripeOutlet(count, self._dial_stripe, self._write, self._on_stripe_lost)
            # every chunk costs half of its size in credit, not only a group of two or more
            self._group_credit_attachments_min = 1
        return isinstance(self._detour, StripeOutlet)

    def try_write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool:
        """Send a message for the main connection, of which this one is a stripe.

        Return False if it cannot be written now.
        """
        if self._held or self._state is not _State.CONNECTED:
            return False
        self._writable = self._write(frame, attachments)
        return True

    def _on_stripe_lost(self, detail: str) -> None:
        self._drain()
        self._finish(EventKind.CLOSED, detail)

    def _takes_whole(self, size: int) -> bool:
        area = self._detour.area if self._detour else None
        # this also reserves the space for the next staged message
        return area is not None and not self._held and area.try_reserve(size)

    def _sample_path(self, now: float) -> ChunkWindow | None:
        area = self._detour.area if self._detour else None
        if not self._is_remote or (area is not None and area.is_accepted):
            return None
        stripes = self._detour.descriptors if isinstance(self._detour, StripeOutlet) else ()
        self._chunk_window = self._chunk_window or ChunkWindow()
        return sample_window(self._chunk_window, now, self._descriptor, stripes)

    def _is_staging(self) -> bool:
        area = self._detour.area if self._detour else None
        return area is not None and area.is_staging

    def _gather(self, fragments: Sequence[bytes]) -> bytes:
        area = self._detour.area if self._detour else None
        # with staging, the frame is only the batch's position in the area
        return (area and area.stage(fragments, joined=True)) or b"".join(fragments)

    def _end_detour(self) -> None:
        detour, self._detour = self._detour, None
        if detour is not None:
            detour.close(max(0.0, (self._linger_until or 0.0) - self._loop.time()))

    def _mute_callbacks(self) -> None:
        self._takes_detours = False
        self._end_detour()
        self._on_event = _ignore_event
        self._intake.receive = _ignore_batch
        self._timer.cancel()

    def _is_drained(self) -> bool:
        return not self._held and super()._is_drained()

    def _write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool:
        if (attachments or len(frame) >= DETOUR_BYTES_MIN) and self._detour is not None and not self._held:
            placeholder = self._detour.divert(frame, attachments) if is_large(frame, attachments) else None
            if placeholder is not None:
                frame, attachments = placeholder, ()
        if not self._held:
            try:
                if attachments:
                    send_message(self._socket, frame, attachments)
                else:
                    send_frame(self._socket, frame, zmq.NOBLOCK)
            except zmq.Again:
                pass
            else:
                return self._pump.writable_after_send()
        # copy the changeable attachments, because the message outlives this send
        self._held.append((frame, owned(attachments)))
        self._pump.writable_after_send()
        return False

    def _read_count(self) -> int:
        return self._reactor.turns

    def _on_writable(self) -> None:
        if self._state is not _State.CONNECTED:
            return
        if self._held:
            held, self._held = self._held, deque()
            for frame, attachments in held:  # a message that meets EAGAIN again is held again, in order
                self._write(frame, attachments)
        if not self._held:
            self._resume()

    def _read(self) -> None:
        try:
            frame, attachments, _ = read_message(self._socket)
        except zmq.Again:
            return
        self._tally.on_read(frame, attachments)
        self._intake.take(b"", frame, attachments, self._key)

    async def _resolve(self) -> None:
        try:
            self._targets = await resolve(self._endpoint)
            self._resolving = False
            self._task = None
            self._attempt()
        except OSError as error:
            self._finish(EventKind.UNREACHABLE, f"{self._endpoint.host!r} does not resolve: {error.strerror}")
        except EndpointInvalid as error:
            self._finish(EventKind.UNREACHABLE, str(error))

    def _attempt(self) -> None:
        target = self._targets[0]
        self._socket.set(zmq.IPV6, int(target.is_ipv6))
        try:
            self._socket.connect(str(target))
        except zmq.ZMQError as error:
            raise EndpointInvalid(str(target), f"cannot be dialled ({error.strerror})") from error

    def _take_key(self) -> None:
        self._key = self._other_keys.pop(0)
        self._socket.set(zmq.CURVE_SERVERKEY, self._key)

    def _try_next_key(self) -> None:
        """Retry with the peer's next key. A listener hangs up when dialled with a key that it does not hold."""
        target = str(self._targets[0])
        self._socket.disconnect(target)
        self._take_key()
        self._state = _State.DIALLING
        self._socket.connect(target)

    def _on_monitor(self, event: int, value: int) -> None:
        """Advance the connection's state machine on an event of the socket monitor."""
        # `value` is the descriptor in a connect event, and an error code in a handshake failure
        match self._state:
            case _State.DIALLING if event == zmq.EVENT_CONNECTED:
                self._state = _State.GREETING
                self._descriptor = value
                if self._is_remote and (path := tcp_path(value)):
                    self._first_round_trip_s = path.round_trip_s
                bound_backoff(value, self._endpoint.port, milliseconds(self._limits.heartbeat_stalled_s))
                # a connection that was closed meanwhile has only its linger timer
                if self._linger_until is None:
                    self._restart_timer()
            case _State.DIALLING if event == zmq.EVENT_CLOSED and self._task is None:
                self._task = start_task(self._diagnose_failure(), self._loop)
            case _State.GREETING if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._state = _State.CONNECTED
                self._timer.cancel()
                self._on_event(ConnectionEvent(EventKind.CONNECTED, self.endpoint))
                self._on_writable()
            case _State.GREETING if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                self._finish(EventKind.DENIED, "it does not let our key in")
            case _State.GREETING if self._key is not None and event in _HUNG_UP:
                if self._other_keys:
                    self._try_next_key()
                else:
                    self._state = _State.DIALLING
                    self._task = start_task(self._diagnose_denial(), self._loop)
            case _State.GREETING if self._key is not None and value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
                self._finish(EventKind.DENIED, PEER_LACKS_KEYS)
            case _State.GREETING if event in _HANDSHAKE_FAILURES:
                self._finish(EventKind.FAILED, f"{_HANDSHAKE_FAILURES[event]} ({_reason(event, value)})")
            case _State.GREETING if event == zmq.EVENT_DISCONNECTED:
                self._finish(EventKind.FAILED, "it accepted and closed")
            case _State.CONNECTED if event == zmq.EVENT_DISCONNECTED:
                self._drain()
                self._finish(EventKind.CLOSED, "closed by the peer, reset, or silent for too long")

    def _restart_timer(self) -> None:
        self._timer.cancel()
        limit = self._limits.handshake_timeout_s
        # The kernel accepts connections for a stopped process. So a missing greeting is UNREACHABLE, and not FAILED.
        detail = f"accepted, but no greeting within handshake_timeout_s={limit:g}"
        self._timer = StallAwareTimeout(self._loop, limit, lambda: self._on_timeout(detail))

    def _on_timeout(self, detail: str) -> None:
        if self._resolving:
            detail = f"the name server did not resolve {self._endpoint.host!r}: {detail}"
        self._finish(EventKind.UNREACHABLE, detail)

    async def _diagnose_denial(self) -> None:
        if await lacks_keys(self._targets[0]):
            self._finish(EventKind.DENIED, PEER_LACKS_KEYS)
        else:
            self._finish(EventKind.DENIED, "it hung up on every key that it is authorised to listen with")

    async def _diagnose_failure(self) -> None:
        """Diagnose a failed attempt, and then try the host name's next address, if there is one."""
        target = self._targets.pop(0)
        kind, detail = await probe(target)
        self._task = None
        self._socket.disconnect(str(target))  # or the DEALER would send frames to the failed address too
        if not self._targets:
            self._finish(kind, detail)
            return
        try:
            self._attempt()
        except EndpointInvalid as error:
            self._finish(EventKind.UNREACHABLE, str(error))

    def _drain(self) -> None:
        """Read every message that arrived before the peer closed. A BYE among them gives the reason."""
        while self._state is _State.CONNECTED and self._pump.readable():
            self._read()

    def _finish(self, kind: EventKind, detail: str) -> None:
        if self._state is not _State.OVER:
            on_event = self._on_event
            self._shut_down()
            on_event(ConnectionEvent(kind, self.endpoint, detail))

    def _shut_down(self) -> None:
        if self._state is _State.OVER:
            return
        if self._state is not _State.CONNECTED and self._targets:
            resolver.demote(self._endpoint.host, self._targets[0].host)  # the next dial begins with another address
        self._state = _State.OVER
        self._timer.cancel()
        if self._task is not None and self._task is not asyncio.current_task(self._loop):
            self._task.cancel()
        self._end_detour()
        self._monitor.close()
        self._pump.close()
        linger_s = 0.0 if self._linger_until is None else self._linger_until - self._loop.time()
        self._socket.close(max(0, int(linger_s * 1000)))
        self._held.clear()
        self._end()
        self._on_closed(self)


def _reason(event: int, value: int) -> str:
    return f"ZMTP error {value:#x}" if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL else os.strerror(value)


def _ignore_event(event: ConnectionEvent) -> None:
    """Discard an event that follows `close`."""


def _ignore_batch(batch: Batch) -> None:
    """Discard a batch that follows `close`."""
