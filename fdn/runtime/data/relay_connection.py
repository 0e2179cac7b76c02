"""Connections that are tunnelled through relay nodes. They have the same interface as direct connections.

Each frame that a direct connection would write to its socket is wrapped in a RELAY envelope, and sent to the first
relay of the path. Handshake, credit, lanes and sessions work end to end, and the relays do not inspect them.
`fdn.runtime.data.relaying` forwards the envelopes.

Invariant: frames are numbered, and a missing frame ends the connection. So a relayed connection gives the same
guarantee as a direct one: the receiver gets a prefix of the sent messages, in order.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from fdn.errors import BadRequest, Unreachable
from fdn.runtime.data.relay_hop import RelayHop
from fdn.scopes.background import start_task
from fdn.transports.batch_intake import Intake
from fdn.transports.channel import Channel
from fdn.transports.connection_send_queue import SendQueue
from fdn.transports.limits import Limits
from fdn.transports.parcel import Buffer, Parcel
from fdn.transports.shm.handles import Lender
from fdn.transports.transport import ConnectionEvent, ConnectionStats, EventKind, OnEvent, Receive
from fdn.transports.wire.batch import encode_batch
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

if TYPE_CHECKING:
    from fdn.transports.stats import ListenerStats

__all__ = (
    "BACK",
    "DIAL",
    "LOST",
    "RelayCarrier",
    "RelayConnection",
    "RelayTransport",
    "RelayedListener",
    "frame_of",
    "relay_envelope",
    "whole_body",
)

DIAL: Final = "dial"  # a frame from the dialler to the listener
BACK: Final = "back"  # a frame from the listener to the dialler: WELCOME, REFUSED or BYE
LOST: Final = "lost"  # to the dialler: a frame could not be forwarded, so the connection has ended
_WRAPPING_BYTES: Final = 8 * 1024  # the most that a RELAY envelope adds to a frame: 7 node ids of 1 KiB
_decode_frame = msgspec.msgpack.Decoder(bytes).decode

Relays = tuple[str, ...]


class RelayCarrier(Protocol):
    """The interface that relayed connections need from the code that forwards their envelopes."""

    node: str
    loop: asyncio.AbstractEventLoop
    limits: Limits

    def hop(self, node: str, channel: Channel) -> RelayHop: ...

    def register(self, connection: "RelayConnection") -> int:
        """Register a new connection for its incoming frames, and return its number."""

    def unregister(self, connection: "RelayConnection") -> None: ...

    async def wait_open(self, node: str, channel: Channel) -> None:
        """Return when the direct link to the first relay is open; raises Unreachable."""


def relay_envelope(
    direction: str, connection: int, origin: str, dest: str, relays: Relays, sequence: int, body: object
) -> Envelope:
    """Build a RELAY envelope as its origin sends it. `direction` is `DIAL`, `BACK` or `LOST`."""
    meta = {
        # Between two nodes, small messages may overtake a large one, unless they have the same key.
        int(MetaKey.PARTITION_KEY): str(connection),
        int(MetaKey.ORIGIN): origin,
        int(MetaKey.DEST): dest,
        int(MetaKey.TTL): len(relays),
        int(MetaKey.SEQUENCE): sequence,
        int(MetaKey.PATH): relays,
    }
    return Envelope(Kind.RELAY, direction, connection, 0, meta, body)


def frame_of(envelope: Envelope) -> bytes:
    """Return the frame that a received RELAY envelope carries.

    Raises:
        ValueError: The body is not a frame.
    """
    return _decode_frame(whole_body(envelope))


def whole_body(envelope: Envelope) -> Any:
    """Return the body of a received envelope, with its attachments inlined."""
    body = envelope.body
    return body.inline() if isinstance(body, Parcel) else body


class RelayConnection(SendQueue):
    """The dialler's end of a relayed connection; see `fdn.transports.transport.Connection`.

    Bodies are sent inline, so that relays need not handle attachments.
    """

    backoff_s = 0.0  # no retransmission: a lost frame ends the connection
    is_host_silent = False  # it has no TCP connection to the peer

    def __init__(
        self,
        carrier: RelayCarrier,
        channel: Channel,
        endpoint: str,
        target: str,
        relays: Relays,
        receive: Receive,
        on_event: OnEvent,
    ) -> None:
        super().__init__(carrier.loop, carrier.limits)
        self.target = target
        self.relays = relays
        self.channel = channel
        self._carrier = carrier
        self._endpoint = endpoint
        self._on_event = on_event
        self._intake = Intake(endpoint, receive, carrier.limits)
        self._hop = carrier.hop(relays[0], channel)
        self._number = carrier.register(self)
        # The numbers of the last frame sent and, in `_received`, of the last frame received. Both sequences start at 1.
        self._sequence = 0
        self._received = 0
        self._opening = start_task(self._connect(), carrier.loop)

    @property
    def endpoint(self) -> str:
        return self._endpoint

    @property
    def number(self) -> int:
        """The id of this connection in RELAY envelopes."""
        return self._number

    def stats(self) -> ConnectionStats:
        return self._stats(self._intake)

    def use_payload_forms(self) -> None:
        """See `Connection.use_payload_forms`: a relayed connection stays plain."""

    def on_back(self, sequence: int, frame: bytes) -> None:
        """Receive a frame from the listener. A gap in the sequence numbers ends the connection."""
        self._received += 1
        if sequence != self._received:
            self.lost("a frame was lost on the way back")
        else:
            # The source is empty, because a dialled connection has only one peer.
            self._intake.take(b"", frame)

    def set_lender(self, lender: Lender) -> None:
        """See `Connection.set_lender`: memory is shared over direct connections only."""

    def lost(self, reason: str) -> None:
        """End the connection, because a relay is gone or could not forward a frame."""
        self._finish(EventKind.CLOSED, reason)

    async def _connect(self) -> None:
        try:
            await self._carrier.wait_open(self.relays[0], self.channel)
        except Unreachable as error:
            self._finish(EventKind.UNREACHABLE, error.message)
            return
        self._on_event(ConnectionEvent(EventKind.CONNECTED, self._endpoint))
        self._resume()

    def _write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool:
        """Send one frame for `SendQueue`.

        The frame is always taken; False means that the next must wait for `_resume`.
        """
        assert not attachments, "a plain connection has no attachments"
        self._sequence += 1
        node = self._carrier.node
        envelope = relay_envelope(DIAL, self._number, node, self.target, self.relays, self._sequence, frame)
        self._hop.send(envelope, node, self.lost)
        if self._hop.is_drained or self._ended:
            return not self._ended
        self._hop.when_drained(self._resume)
        return False

    def _check_fits(self, body_bytes: int) -> None:
        if body_bytes > self._limits.body_bytes_max - _WRAPPING_BYTES:
            raise BadRequest(
                f"a body of {body_bytes} bytes to node {self.target} is too large for the route over "
                f"{', '.join(self.relays)}, which takes {self._limits.body_bytes_max - _WRAPPING_BYTES}",
                hint="send less at once; `fdn reachability` shows which links are down",
            )

    def _mute_callbacks(self) -> None:
        self._on_event = _ignore_event
        self._intake.receive = _ignore_batch

    def _finish(self, kind: EventKind, detail: str) -> None:
        if not self._ended:
            on_event = self._on_event
            self._shut_down()
            # Deferred, because the hop may report a failure while the owner is still inside a send.
            self._loop.call_soon(on_event, ConnectionEvent(kind, self._endpoint, detail))

    def _shut_down(self) -> None:
        if self._ended:
            return
        self._end()
        if self._opening is not asyncio.current_task():
            self._opening.cancel()
        self._carrier.unregister(self)


class RelayTransport:
    """Dials one member over fixed relays; see `fdn.transports.transport.Transport`. It does not listen."""

    def __init__(self, carrier: RelayCarrier, target: str, relays: Relays) -> None:
        self._carrier = carrier
        self._target = target
        self._relays = relays

    def listen(self, channel: Channel, endpoint: str, receive: Receive) -> "RelayedListener":
        """Fail: relayed traffic arrives on the direct listeners.

        Raises:
            AssertionError: Always.
        """
        raise AssertionError("relayed messages arrive on the direct listeners")

    def dial(
        self, channel: Channel, endpoint: str, receive: Receive, on_event: OnEvent, peer: str = ""
    ) -> RelayConnection:
        return RelayConnection(self._carrier, channel, endpoint, self._target, self._relays, receive, on_event)

    async def close(self) -> None:
        """Do nothing: the connections are closed by their owners."""


class RelayedListener:
    """The stand-in listener of sessions that arrive over relays; see `fdn.transports.transport.Listener`.

    Args:
        send: Sends a frame back, given (source, frame). Returns False if there is no such connection.
    """

    endpoint = "over relays"

    def __init__(self, limits: Limits, send: Callable[[bytes, bytes], bool]) -> None:
        self._limits = limits
        self._send = send
        # Whether the latest `send` failed because its connection no longer exists.
        self.gone = False
        self._refused_sends = 0

    def send(self, source: bytes, envelope: Envelope, takes_chunks: bool = False) -> bool:
        sent = self._send(source, encode_batch((envelope,)))
        self.gone = not sent
        self._refused_sends += not sent
        return sent

    def flush(self, source: bytes) -> None:
        """See `Listener.flush`; `send` batches nothing here."""

    def admit(self, source: bytes) -> None:
        """See `Listener.admit`; a connection costs nothing here."""

    def pace_replies(self, source: bytes) -> None:
        """Do nothing, because no client is relayed."""

    def loses_packets(self, source: bytes) -> bool:
        """Return False, because a relayed session has no TCP connection of its own."""
        return False

    def release_replies(self, source: bytes) -> None:
        """Do nothing, because no reply is paced."""

    def expel(self, source: bytes) -> None:
        """See `Listener.expel`."""

    def count_unexpected(self, source: bytes, messages: int) -> None:
        """See `Listener.count_unexpected`."""

    def stats(self) -> "ListenerStats":
        from fdn.transports.stats import ListenerStats

        return ListenerStats(refused_sends=self._refused_sends)

    def close(self) -> None:
        """Do nothing: no socket is bound."""


def _ignore_event(event: ConnectionEvent) -> None:
    """Discard an event of a closed connection."""


def _ignore_batch(batch: object) -> None:
    """Discard a batch of a closed connection."""
