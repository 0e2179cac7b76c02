"""One connection through the `FaultProxy`: two sockets, and a pipe for each direction that applies the faults.

A pipe cuts the received bytes into segments: parts of one ZeroMQ message or command. It then works in four stages:

1. `_should_drop` decides once for each message. Only whole messages are dropped, because a partial one would corrupt
   the stream.
2. `_duplicate_or_reorder` collects a whole message, but only while one of these faults applies or a message is held
   back.
3. `_enqueue` gives the bytes a due time, from bandwidth, delay and jitter. No bytes overtake others in the queue.
4. `pump` writes the bytes that are due. A cut stops only this stage, so its data arrives late and in order.

Above `BUFFERED_BYTES_MAX` in its queue, a pipe stops reading, so the sender feels back-pressure as on a real network.

The dialler is unknown until its first message. Until then, the faults of the empty name apply, as for a client.

A *stripe* is an extra connection of a link between two nodes. It begins with the link's token instead of a HELLO, and
gets the link's faults.
"""

import asyncio
import collections
import contextlib
import random
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol, cast

import msgspec

from fdn.scopes.background import cancel
from fdn.testing.zmtp import ZmtpSegment, ZmtpSegmentKind, ZmtpStream, frames_of
from fdn.transports.detours import STRIPE_JOIN, STRIPE_OFFER
from fdn.transports.errors import RemoteProtocolError
from fdn.transports.stripes import TOKEN_BYTES
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.envelope import Kind
from fdn.transports.wire.handshake import Hello, Role

__all__ = ("BUFFERED_BYTES_MAX", "Fault", "Relay", "RelayOwner", "Traffic")

BUFFERED_BYTES_MAX: Final = 1024 * 1024
_HELLO_BYTES_MAX: Final = 64 * 1024
_OFFER_BYTES_MAX: Final = TOKEN_BYTES + 4  # with the ZMTP header
_CHUNKS_PER_S: Final = 50  # the granularity at which a bandwidth limit releases data
_CHUNK_BYTES_MIN: Final = 512
_OVERTAKEN_S_MAX: Final = 0.05  # the longest wait of a held-back message for one that overtakes it
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)  # SO_LINGER with a zero timeout


@dataclass(frozen=True, slots=True)
class Fault:
    """The faults on one channel from one node to another.

    Attributes:
        cut: Block all traffic silently.
        reset: Close current and new connections at once.
        delay_s: The added latency in seconds.
        jitter_s: The maximum extra random delay in seconds. Messages stay in order.
        bytes_per_s: The bandwidth limit; 0 means no limit.
        loss: The share of dropped messages, from 0 to 1. Handshakes are exempt.
        duplication: The share of duplicated messages.
        reordering: The share of messages that are held back for the next message to overtake.
    """

    cut: bool = False
    reset: bool = False
    delay_s: float = 0.0
    jitter_s: float = 0.0
    bytes_per_s: float = 0.0
    loss: float = 0.0
    duplication: float = 0.0
    reordering: float = 0.0


@dataclass(slots=True)
class Traffic:
    """The counters of one channel from one node to another.

    Attributes:
        connections: The number of connections that the sender opened.
        messages: The number of ZeroMQ messages, including dropped messages.
        bytes: The number of forwarded bytes.
        dropped: The number of dropped messages.
        duplicated: The number of duplicated messages.
        reordered: The number of reordered messages.
    """

    connections: int = 0
    messages: int = 0
    dropped: int = 0
    duplicated: int = 0
    reordered: int = 0
    bytes: int = 0


class RelayOwner(Protocol):
    """The interface that a `Relay` needs from its `FaultProxy`."""

    rng: random.Random

    def fault(self, source: str, target: str, channel: str) -> Fault: ...

    def traffic(self, source: str, target: str, channel: str) -> Traffic: ...

    def relay_ended(self, relay: "Relay") -> None: ...

    def _match_stripes(self, token: bytes) -> None: ...


class Relay:
    """One proxied connection: the socket that a peer has dialled, and the proxy's own socket to the target node.

    Args:
        owner: The proxy, which has the faults and the counters.
        listener: The name of the target node.
        channel: The channel of the connection.

    Attributes:
        dialler: The name of the dialling node, from its HELLO. It is empty before the HELLO, and for a peer that is not
            a node.
        stripe_token: The token that this link's stripes send instead of a HELLO; empty if no stripe was offered.
        joins_token: If this connection is a stripe whose link is not known yet, its token; otherwise empty.
    """

    def __init__(self, owner: RelayOwner, listener: str, channel: str) -> None:
        self.dialler = ""
        self.stripe_token = b""
        self.joins_token = b""
        self.listener = listener
        self.channel = channel
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        # upstream runs from the dialler to the listener, and downstream back
        self._upstream = _Pipe(self, owner.rng, self._on_first_message)
        self._downstream = _Pipe(self, owner.rng, None)
        self.dialler_socket = _RelaySocket(self._upstream, self._downstream)
        self.listener_socket = _RelaySocket(self._downstream, self._upstream)
        self._upstream.attach(self.dialler_socket, self.listener_socket)
        self._downstream.attach(self.listener_socket, self.dialler_socket)
        self._select_counters_and_faults()

    async def connect(self, dial: Callable[[asyncio.BaseProtocol], Any]) -> None:
        """Connect to the target node. Data that arrives meanwhile is buffered."""
        try:
            await dial(self.listener_socket)
        except OSError:
            self.abort()  # the peer is already accepted, so a reset stands in for "connection refused"

    def faults_changed(self) -> None:
        """Look up the faults that apply to this connection from now on."""
        self._upstream.fault = self._owner.fault(self.dialler, self.listener, self.channel)
        self._downstream.fault = self._owner.fault(self.listener, self.dialler, self.channel)
        if self._upstream.fault.reset or self._downstream.fault.reset:
            self.abort()
            return
        self._upstream.on_fault()
        self._downstream.on_fault()

    def check_end(self) -> None:
        """Close both sockets if both senders have ended, and their data is either delivered or blocked by a cut."""
        if self._upstream.source_ended and self._downstream.source_ended:
            frozen = self._upstream.fault.cut or self._downstream.fault.cut
            if frozen or (self._upstream.is_empty and self._downstream.is_empty):
                self.close()

    def close(self) -> None:
        """Close both sockets gracefully, after their written data is flushed."""
        for end in (self.dialler_socket, self.listener_socket):
            if end.transport is not None:
                end.transport.close()
        self._end()

    def abort(self) -> None:
        """Close both sides at once, with a reset."""
        for end in (self.dialler_socket, self.listener_socket):
            if end.transport is not None:
                end.reset()
        self._end()

    def _end(self) -> None:
        self._upstream.stop()
        self._downstream.stop()
        self._owner.relay_ended(self)

    def _on_first_message(self, message: list[ZmtpSegment]) -> None:
        """Identify the dialler from its first message: a HELLO, or the join of a stripe."""
        frames = frames_of(message)
        self.joins_token = _token_in(frames, STRIPE_JOIN)
        if self.joins_token:
            self._owner._match_stripes(self.joins_token)
        else:
            self._dialled_by(_name_in_hello(frames))

    def _on_stripe_offer(self, token: bytes) -> None:
        """Record the token of a stripe offer, and match any stripe whose join has arrived first.

        The join travels on the stripe's own connection, so it can overtake the offer.
        """
        self.stripe_token = token
        self._owner._match_stripes(token)

    def join_link(self, link: "Relay") -> None:
        """Give this stripe the faults of the link that has offered it."""
        self.joins_token = b""
        self._dialled_by(link.dialler)
        fault = self._upstream.fault
        if fault.bytes_per_s or fault.loss or fault.duplication or fault.reordering:
            self.abort()  # a stripe would multiply the bandwidth and needs TCP's order; the link works without it

    def _dialled_by(self, dialler: str) -> None:
        self.dialler = dialler
        self._select_counters_and_faults()
        self._upstream.traffic.connections += 1

    def _select_counters_and_faults(self) -> None:
        """Select the counters and the faults for the current pair of dialler and listener."""
        self._upstream.traffic = self._owner.traffic(self.dialler, self.listener, self.channel)
        self._downstream.traffic = self._owner.traffic(self.listener, self.dialler, self.channel)
        self.faults_changed()


class _RelaySocket(asyncio.Protocol):
    """One of a relay's two sockets.

    It feeds received data to the pipe `out`, and writes the data of the pipe `into`.
    """

    def __init__(self, out: "_Pipe", into: "_Pipe") -> None:
        self.transport: asyncio.Transport | None = None
        self.is_lost = False
        self._out = out
        self._into = into

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self._into.is_stopped:
            self.reset()
        self._into.pump()

    def data_received(self, data: bytes) -> None:
        self._out.feed(data)

    def eof_received(self) -> bool:
        self._out.on_source_end()
        return True  # half-close: the other direction may continue

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        self._out.on_source_end()

    def pause_writing(self) -> None:
        self._into.is_blocked = True

    def resume_writing(self) -> None:
        self._into.is_blocked = False
        self._into.pump()

    def reset(self) -> None:
        assert self.transport is not None
        if not self.is_lost:
            made: socket.socket = self.transport.get_extra_info("socket")
            made.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            self.transport.abort()


class _Pipe:
    """One direction of a relay: it applies the current fault to the data, and queues it until it is due.

    Attributes:
        fault: The current fault of this direction.
        traffic: The counters of this direction.
        is_blocked: Whether the receiver's socket has paused writing.
        source_ended: Whether the sender has closed its side.
        is_stopped: Whether the connection has ended.
    """

    def __init__(self, relay: Relay, rng: random.Random, on_first: Callable[[list[ZmtpSegment]], None] | None) -> None:
        self.fault = Fault()
        self.traffic = Traffic()
        self.is_blocked = False
        self.source_ended = False
        self._relay = relay
        self._rng = rng
        # gets the first message, which identifies the dialler; None afterwards, and in the downstream pipe
        self._on_first = on_first
        self._loop = asyncio.get_running_loop()
        self._stream = ZmtpStream()
        # the number of messages that have begun
        self._messages = 0
        # the segments of the first message so far, for `_on_first`
        self._first: list[ZmtpSegment] = []
        self._offer_segments: list[ZmtpSegment] | None = None  # the current message, while it may be a stripe's offer
        # whether the segments of the current message are dropped
        self._is_dropping = False
        self._partial: list[bytes] = []  # the segments of a message that may be duplicated or reordered
        # a message that is held back for reordering, until the next one has passed
        self._overtaken = b""
        self._overtaken_timer: asyncio.TimerHandle | None = None
        # The due time and the data. Empty data marks the end of the stream.
        self._queue: collections.deque[tuple[float, bytes]] = collections.deque()
        # the bytes in `_queue`
        self._buffered_bytes = 0
        self._link_free_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.is_stopped = False

    def attach(self, source: _RelaySocket, sink: _RelaySocket) -> None:
        self._source, self._sink = source, sink

    @property
    def is_empty(self) -> bool:
        return not self._queue

    def feed(self, data: bytes) -> None:
        """Apply the fault to data from the sender, and queue the rest for delivery."""
        if self.is_stopped:
            return
        kept = [
            self._duplicate_or_reorder(segment) for segment in self._stream.feed(data) if not self._should_drop(segment)
        ]
        if self.is_stopped:  # the first message identified the dialler, and a `reset` fault applies to it
            return
        data = kept[0] if len(kept) == 1 else b"".join(kept)
        if data:
            self._enqueue(data)
            self.pump()

    def on_source_end(self) -> None:
        """Handle the sender's end of stream: queue it behind the data that was sent before."""
        if not (self.source_ended or self.is_stopped):
            self.source_ended = True
            self._release_overtaken()
            self._queue.append((self._loop.time(), b""))
            self.pump()
            self._relay.check_end()

    def on_fault(self) -> None:
        """React to a change of `fault`. Without a bandwidth limit, queued data waits no longer than the new delay."""
        if not self.fault.bytes_per_s:
            latest = self._loop.time() + self.fault.delay_s + self.fault.jitter_s
            self._link_free_at = 0.0
            self._queue = collections.deque((min(at, latest), data) for at, data in self._queue)
        self.pump()
        self._relay.check_end()

    def pump(self) -> None:
        """Write the queued data that is due, resume reading if the buffer has drained, and arm the next timer."""
        if self.is_stopped or self.fault.cut or self._sink.transport is None:
            return
        now = self._loop.time()
        while self._queue and self._queue[0][0] <= now and not self.is_blocked:
            data = self._queue.popleft()[1]
            self._forward(self._sink.transport, data)
            if self.is_stopped:
                return
        if self._buffered_bytes < BUFFERED_BYTES_MAX // 2 and self._source.transport is not None:
            self._source.transport.resume_reading()
        if self._queue and not self.is_blocked and self._timer is None:
            self._timer = self._loop.call_at(self._queue[0][0], self._on_timer)

    def stop(self) -> None:
        self.is_stopped = True
        self._queue.clear()
        cancel(self._timer, self._overtaken_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.pump()

    def _forward(self, sink: asyncio.Transport, data: bytes) -> None:
        if data:
            self._buffered_bytes -= len(data)
            self.traffic.bytes += len(data)
            if not sink.is_closing():
                sink.write(data)
        # empty data is the end of the stream: a lost sender closes the relay, and an EOF is passed on
        elif self._source.is_lost:
            self._relay.close()
        else:
            if not sink.is_closing():
                with contextlib.suppress(OSError):  # the peer has reset the connection; the next read reports it
                    sink.write_eof()
            self._relay.check_end()

    def _enqueue(self, data: bytes) -> None:
        """Queue data with its due time, from the bandwidth limit, delay and jitter.

        Pause reading if the buffer is full.
        """
        fault, now = self.fault, self._loop.time()
        size = len(data)
        if fault.bytes_per_s:
            size = max(_CHUNK_BYTES_MIN, int(fault.bytes_per_s / _CHUNKS_PER_S))
        for begin in range(0, len(data), size):
            chunk = data[begin : begin + size]
            at = now
            if fault.bytes_per_s:
                # `_link_free_at` is the loop time at which the bandwidth limit has let all earlier chunks pass
                at = self._link_free_at = max(now, self._link_free_at) + len(chunk) / fault.bytes_per_s
            at += fault.delay_s + self._rng.random() * fault.jitter_s
            if self._queue:
                at = max(at, self._queue[-1][0])
            self._queue.append((at, chunk))
        self._buffered_bytes += len(data)
        if self._buffered_bytes > BUFFERED_BYTES_MAX and self._source.transport is not None:
            self._source.transport.pause_reading()

    def _duplicate_or_reorder(self, segment: ZmtpSegment) -> bytes:
        """Apply duplication and reordering to a segment, and return the bytes to forward now.

        A message that may be duplicated or reordered is buffered until it is complete. The result may also include an
        earlier message that this one has overtaken.
        """
        fault = self.fault
        # ZMTP's own handshake and the first message, HELLO or WELCOME, pass untouched
        if segment.kind is not ZmtpSegmentKind.MESSAGE or self._messages <= 1:
            return segment.data
        if not self._partial and not (segment.first and (fault.duplication or fault.reordering or self._overtaken)):
            return segment.data
        self._partial.append(segment.data)
        if not segment.last and sum(map(len, self._partial)) <= BUFFERED_BYTES_MAX:
            return b""
        whole = b"".join(self._partial)
        self._partial.clear()
        if not segment.last or len(whole) > BUFFERED_BYTES_MAX:
            return whole  # too large to buffer: the rest of the message is forwarded as it arrives
        if self._rng.random() < fault.duplication:
            self.traffic.duplicated += 1
            whole += whole
        if self._overtaken:
            whole, self._overtaken = whole + self._overtaken, b""
        elif self._rng.random() < fault.reordering:
            self.traffic.reordered += 1
            self._overtaken, whole = whole, b""
            self._overtaken_timer = self._loop.call_later(_OVERTAKEN_S_MAX, self._release_overtaken)
        return whole

    def _release_overtaken(self) -> None:
        """Send a held-back message that no other has overtaken."""
        overtaken, self._overtaken = self._overtaken, b""
        cancel(self._overtaken_timer)
        self._overtaken_timer = None
        if overtaken and not self.is_stopped:
            self._enqueue(overtaken)
            self.pump()

    def _should_drop(self, segment: ZmtpSegment) -> bool:
        """Count the segment's message, watch for the first message and stripe offers, and return whether to drop it."""
        if segment.kind is not ZmtpSegmentKind.MESSAGE:
            return False
        token = self._offered_token(segment)
        if token:
            self._relay._on_stripe_offer(token)
        if segment.first:
            self._messages += 1
            # Never drop the first message, HELLO or WELCOME: the connection would fail instead of being lossy.
            self._is_dropping = self._messages > 1 and not token and self._rng.random() < self.fault.loss
            # a first message is counted below, after `on_first` has selected the dialler's counters
            if self._on_first is None:
                self.traffic.messages += 1
                self.traffic.dropped += self._is_dropping
        if self._on_first is not None:
            self._first.append(segment)
            if segment.last or sum(len(held.data) for held in self._first) > _HELLO_BYTES_MAX:
                on_first, self._on_first = self._on_first, None
                # a message that is too large for a HELLO leaves the dialler unidentified
                on_first(self._first if segment.last else [])
                self._first = []
                self.traffic.messages += 1
        return self._is_dropping

    def _offered_token(self, segment: ZmtpSegment) -> bytes:
        """Return the token of a stripe offer that ends with this segment, or empty bytes. TCP may split an offer."""
        if segment.first:
            self._offer_segments = []
        if (
            self._offer_segments is None
            or sum(len(it.data) for it in (*self._offer_segments, segment)) > _OFFER_BYTES_MAX
        ):
            self._offer_segments = None
            return b""
        self._offer_segments.append(segment)
        return _token_in(frames_of(self._offer_segments), STRIPE_OFFER) if segment.last else b""


def _token_in(frames: list[bytes], mark: int) -> bytes:
    """Return the token of a stripe's offer or join; empty if the message has another mark."""
    return frames[0][1 : 1 + TOKEN_BYTES] if frames and frames[0][:1] == bytes((mark,)) else b""


def _name_in_hello(frames: list[bytes]) -> str:
    """Return the name of the node that sent this HELLO; empty if it is not the HELLO of a node."""
    try:
        (envelope,), _ = decode_batch(frames[0])
        if envelope.kind != Kind.HELLO or envelope.body is None:
            return ""
        hello = msgspec.msgpack.decode(envelope.body, type=Hello)
    except RemoteProtocolError, msgspec.MsgspecError, ValueError, TypeError, RecursionError, IndexError:
        return ""  # not one of the nodes, so no fault applies
    return hello.identity.name if hello.role == Role.NODE else ""
