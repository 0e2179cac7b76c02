"""The transport interface: listeners, connections, and the batches that they deliver.

`fdn.transports.zmq.ZmqTransport` and the in-memory `fdn.transports.memory.MemoryTransport` implement it. One test suite
runs over both (`tests/unit/transports/test_contract.py`).

Everything here belongs to one event loop and one thread; nothing may be called from another.
"""

import enum
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from fdn.transports.channel import Channel
from fdn.transports.detours import StagingBudget
from fdn.transports.open_run import OpenRun
from fdn.transports.send_order import PeerReceivers
from fdn.transports.shm.handles import Lender
from fdn.transports.wire.envelope import Envelope

if TYPE_CHECKING:
    from fdn.transports.stats import ListenerStats

__all__ = (
    "ATTACHMENTS",
    "CHUNKS",
    "PACED_REPLIES",
    "SHARED_MEMORY",
    "Batch",
    "Connection",
    "ConnectionEvent",
    "ConnectionStats",
    "EventKind",
    "Listener",
    "OnEvent",
    "Receive",
    "Transport",
)

ATTACHMENTS: Final = "attachments"  # a client's feature: it accepts attachment frames after a batch
# in a WELCOME: the listener can open the dialler's probe file, and accepts handles
SHARED_MEMORY: Final = "shared_memory"
CHUNKS: Final = "chunks"  # a client's feature: large messages in chunks
PACED_REPLIES: Final = "paced_replies"  # a client's feature: other messages between the chunks of a REPLY


class Batch(msgspec.Struct, eq=False):
    """One received ZeroMQ message, decoded.

    Attributes:
        source: The routing id that the ROUTER gave the connection; empty on a dialled connection.
        envelopes: At least one; bodies are `msgspec.Raw` views into the frame, or a `Parcel` with attachments.
        size: The batch's cost in bytes of credit: its frame, its attachments, and the weight of its handles.
        attachments: Raw frames that followed the batch, in order, as buffers; not copied.
        has_handles: Whether a `Parcel` among the bodies has attachments that are still to be mapped.
        in_runs: Messages in RUNs, beyond one for each envelope.
        key: The peer's public key (32 bytes), or None without CURVE.
    """

    source: bytes
    envelopes: list[Envelope]
    size: int
    attachments: Sequence[memoryview]
    key: bytes | None
    has_handles: bool = False
    in_runs: int = 0


# called with each received batch; it must not raise
Receive = Callable[[Batch], None]


class EventKind(enum.Enum):
    """A change of a dialled connection's state. Every kind but `CONNECTED` is final: no event follows it."""

    CONNECTED = "connected"  # the ZMTP handshake is done; the HELLO is in flight
    REFUSED = "refused"  # no listener at the endpoint: the process is gone, or never ran
    UNREACHABLE = "unreachable"  # no response within the connect timeout, or no route
    FAILED = "failed"  # something responded, but it is no compatible ZeroMQ peer
    DENIED = "denied"  # the listener refuses our key, or does not hold the key that it was dialled with
    CLOSED = "closed"  # an established connection ended: closed, reset, or heartbeats missed


class ConnectionEvent(msgspec.Struct, frozen=True):
    """A socket monitor's report on a dialled connection. It is evidence for the failure detector."""

    kind: EventKind
    endpoint: str
    detail: str = ""


OnEvent = Callable[[ConnectionEvent], None]


@dataclass(frozen=True, slots=True)
class ConnectionStats:
    """Counters of one dialled connection since it was made."""

    messages_sent: int = 0
    bytes_sent: int = 0
    batches_sent: int = 0
    expired: int = 0  # envelopes whose deadline passed before their batch was encoded
    dropped: int = 0  # queued when the connection ended (not counting libzmq's queue), or past `exempt_bytes_max`
    unsendable: int = 0  # envelopes that could not be encoded into one frame
    hwm_hits: int = 0  # sends that met EAGAIN
    credit_stalls: int = 0  # flushes that found no credit
    queued_messages: int = 0
    queued_bytes: int = 0
    batches_received: int = 0
    malformed: int = 0
    transfers: int = 0  # chunked transfers, waiting or in progress
    transfers_bytes: int = 0  # unsent bytes of large messages
    transfers_refused: int = 0  # large messages that the peer refused
    credit_messages: int = -1  # messages that may be sent before the next CREDIT; -1 means no limit
    packed_bytes_in: int = 0  # bytes of compressed frames before compression
    packed_bytes_out: int = 0  # bytes after compression; `bytes_sent` and credit count uncompressed bytes
    shed: int = 0  # queued messages of a priority below 0 that were dropped for more urgent ones
    superseded: int = 0  # queued messages replaced by a newer message of the same name


class Listener(Protocol):
    """A bound ROUTER socket, or its in-memory equivalent."""

    @property
    def endpoint(self) -> str:
        """The bound endpoint, with the port that was really bound."""

    def send(self, source: bytes, envelope: Envelope, takes_chunks: bool = False) -> bool:
        """Send one envelope back on the connection `source`. Never waits.

        Use it only for handshake replies and for clients, which have no listener of their own. The attachments of a
        `Parcel` go as frames; the caller must know that the peer accepts them. The first envelope of an idle period
        leaves at once. Further envelopes of the same loop pass leave together, in order
        (`fdn.transports.reply_batching`).

        With `takes_chunks`, a body above the frame limit leaves in chunks.

        Returns:
            True if the envelope was accepted; it then leaves unless the peer disconnects first. False if the peer is
            gone or its queue is full, as `gone` tells; the envelope is then counted and dropped.
        """

    def flush(self, source: bytes) -> None:
        """Send the envelopes that are batched for `source` at once, without waiting for the end of the loop pass."""

    @property
    def gone(self) -> bool:
        """Whether the last `send` that was refused found no such connection, rather than a full queue."""

    def admit(self, source: bytes) -> None:
        """Mark this connection's peer as identified. Call it while one of its messages is being received.

        A transport whose connections cost resources closes unidentified ones after `introduction_s`.
        """

    def pace_replies(self, source: bytes) -> None:
        """Let small messages overtake the large replies on an admitted connection, if its peer is on another host.

        The peer must have the feature `PACED_REPLIES`.
        """

    def loses_packets(self, source: bytes) -> bool:
        """Return whether the peer's host has stopped acknowledging packets."""

    def release_replies(self, source: bytes) -> None:
        """Undo `pace_replies`, and hand the waiting replies to the socket. A BYE, `expel` and `close` do that too."""

    def expel(self, source: bytes) -> None:
        """Undo `admit`. Messages already sent to the connection still leave."""

    def count_unexpected(self, source: bytes, messages: int) -> None:
        """Count unexpected messages on this connection. Call it while one of its messages is being received.

        A transport whose connections cost resources closes the connection past `flood_per_s` such messages a second.
        Unreadable messages count automatically. So does all traffic on coordination and gossip, which have no credit.
        """

    def stats(self) -> "ListenerStats": ...

    def close(self) -> None:
        """Stop listening and drop every connection at once. Idempotent."""


class Connection(Protocol):
    """A dialled DEALER socket, or its in-memory equivalent. It never reconnects: its owner dials again.

    Envelopes sent with `send` arrive in order, and so do those sent with `send_exempt`. There is no order between the
    two. A chunked message keeps its order only as `fdn.transports.send_order` describes. On a congested link, any
    message but a BYE may overtake a reply that is larger than a batch.

    Attributes:
        on_dropped: Called with each queued envelope that will never leave, and the reason. Must not raise or send.
        receivers: Names the peer's services and subscriptions. The messages for one of them share an order.
    """

    on_dropped: Callable[[Envelope, str], None]
    receivers: PeerReceivers

    @property
    def endpoint(self) -> str: ...

    @property
    def full(self) -> bool:
        """Whether the queue is at `outbox_messages_max` or `outbox_bytes_max`: a sender should `wait_capacity`."""

    def shed(self, priority: int, size: int) -> list[Envelope]:
        """Drop queued messages to admit one of this priority and size, which the caller must then send.

        Only messages whose priority is below both 0 and `priority` are dropped. Return them. If they would not free
        enough, drop and return none.
        """

    def copy_lent(self) -> None:
        """Replace the queued attachments that their senders have lent with copies."""

    def compress(self) -> None:
        """Compress batches from now on, where they shrink. Only for a peer that reads such frames."""

    def hold_back(self, messages: int, bytes_: int) -> None:
        """Leave this much of the current grant, and of every later grant, unused."""

    def limit_batches(self, bytes_: int) -> None:
        """Lower the byte size at which batches close. A size above the transport's limit has no effect."""

    @property
    def is_transmitting(self) -> bool:
        """Whether the socket holds bytes that the peer's host has not acknowledged. False if that is unknown."""

    def departure_times(self, kind: int) -> dict[int, float]:
        """Return the loop times at which the recent chunked messages of one kind have left, by envelope id.

        The time is infinite for a chunked message that is still queued, and for a message that waits behind one.
        """

    def supersede_transfers(self, is_stale: Callable[[Envelope], bool]) -> None:
        """Drop the chunked messages that `is_stale` selects, unless they have begun to leave."""

    def drop_queued(self, reason: str) -> None:
        """Drop the queued messages that need credit, and abort the transfers. `on_dropped` reports each message."""

    @property
    def backoff_s(self) -> float:
        """TCP's current delay between retransmissions of unacknowledged packets; 0 if none are known to be lost."""

    @property
    def round_trip_s(self) -> float:
        """The network's round trip, without the delays of either process; 0 if unknown. Any thread may read it."""

    @property
    def is_host_silent(self) -> bool:
        """Whether TCP waits in vain for the peer's host: the dial has no response yet, or packets are retransmitted.

        It is False for a peer that is merely stopped or slow, because its kernel still responds.
        """

    @property
    def backlog(self) -> int:
        """Bytes that wait in the queue, as estimated for its bounds."""

    @property
    def has_credit(self) -> bool:
        """Whether credit allows a further batch now. Without credit, the peer is still processing earlier messages."""

    def send(
        self, envelope: Envelope, deadline_at: float = 0.0, on_expired: Callable[[Envelope], None] | None = None
    ) -> None:
        """Queue one envelope. Never waits.

        The first envelope of an idle period leaves at once. Further envelopes of the same loop pass leave together.

        Args:
            envelope: Must not be changed afterwards. Its borrowed attachments may change, but those of a CALL only
                after its reply or its CANCEL. Its `deadline_ms` is written when the batch is encoded.
            deadline_at: The loop time after which it must not be sent, or 0.0 for none.
            on_expired: Called with the envelope if it expires in the queue. The expiry is also counted.
        """

    def send_plain(self, kind: int, to: str, body: Any, meta: dict[int, Any] | None = None) -> OpenRun:
        """Queue a message without an id or a deadline. Consecutive ones to one address leave as one envelope.

        Args:
            kind: CAST or EVENT. A connection belongs to one channel, and so carries only one of the two.
            to: The address.
            body: As in an `Envelope`.
            meta: The meta, which the messages of a run share as one object.

        Returns:
            The open run. While it accepts them, the caller may add further bodies for this address to it directly.
        """

    def send_ranked(
        self,
        envelope: Envelope,
        priority: int,
        latest: str = "",
        deadline_at: float = 0.0,
        on_expired: Callable[[Envelope], None] | None = None,
    ) -> None:
        """Queue one envelope with a priority or a conflation name. No priority starves.

        It goes ahead of the envelopes of `send`, or behind them if its priority is below 0. Order is kept within one
        priority. No envelope overtakes one that has left the queue.

        Args:
            envelope: As for `send`.
            priority: Higher priorities leave first; `send` has 0.
            latest: The envelope replaces a waiting one with this name and address; empty for none.
            deadline_at: As for `send`.
            on_expired: As for `send`.
        """

    def send_exempt(self, envelope: Envelope) -> None:
        """Queue an envelope that needs no credit: handshakes, replies, errors, cancels, CREDIT itself."""

    def grant(self, messages: int, bytes_: int) -> None:
        """Raise the cumulative totals that may be sent on this connection. Lower totals are ignored.

        Until the first call there is no limit on `send`. (0, 0) lifts the limit.
        """

    def set_lender(self, lender: Lender) -> None:
        """From now on pass attachments that lie in shared memory as handles: the peer is on this host.

        The lender's `end` is called when the connection ends.
        """

    def use_detour(self, staging: StagingBudget | None, stripes: int) -> None:
        """Send large messages through shared memory, or without `staging` over `stripes` connections, if possible."""

    def add_stripes(self, count: int) -> bool:
        """Spread large messages over `count` connections, unless another detour serves them. Return whether it does.

        Call it again after each round trip until it succeeds: an offer of shared memory gets that long to be accepted.
        """

    def use_payload_forms(self) -> None:
        """From now on use runs, attachments, chunks and clock stamps. Only the data plane's listeners read them."""

    def grant_bulk(self, total: int) -> None:
        """Raise the bulk window: the cumulative bytes of the large messages that may begin on this connection."""

    @property
    def bulk_full(self) -> bool:
        """Whether the queue of large messages is full, so that their senders should `wait_capacity`.

        Small ones need not.
        """

    def withdraw(self, kinds: Collection[int], message_id: int) -> None:
        """Stop sending the large message with this id and one of these kinds, if it is queued or in progress."""

    def on_refused(self, transfer_id: int) -> Envelope | None:
        """Abort a transfer that the peer has refused. Return its envelope without the payload, or None if unknown."""

    def has_capacity(self, size: int) -> bool:
        """Return whether the queue has capacity for a message with a body of `size` bytes."""

    async def wait_capacity(self, size: int = 0) -> None:
        """Wait until the queue has capacity again, or the connection has ended. The connection's events tell which.

        Args:
            size: The bytes of the body that must fit.
        """

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, in a later loop pass, when the queue is empty and the network accepts frames.

        Messages that are sent before that pass go first. There is one callback at a time; a later one replaces it. It
        is not called after the connection has ended.
        """

    def stats(self) -> ConnectionStats: ...

    def close(self, linger_s: float = 0.0) -> None:
        """Close the connection. Idempotent; no event follows.

        Args:
            linger_s: The seconds for which queued messages may still leave in the background; 0.0 drops them.
        """


class Transport(Protocol):
    """The network access of one plane: it binds listeners and dials connections."""

    def listen(self, channel: Channel, endpoint: str, receive: Receive) -> Listener:
        """Bind a listener.

        Args:
            channel: Selects the socket's limits.
            endpoint: `tcp://HOST:PORT` (port 0: ephemeral; IPv6 in brackets) or `ipc://PATH`; `memory://NAME` for the
                in-memory transport.
            receive: Called with each batch, in the order of arrival per source; must not raise.

        Raises:
            EndpointInUse: The port or path is taken.
            EndpointInvalid: The endpoint cannot be parsed, or its host is not an address of this machine.
        """

    def dial(self, channel: Channel, endpoint: str, receive: Receive, on_event: OnEvent, peer: str = "") -> Connection:
        """Connect in the background. Messages that are sent before `CONNECTED` wait in the queue.

        Args:
            channel: As in `listen`.
            endpoint: As in `listen`.
            receive: As in `listen`.
            on_event: Called with each change of the connection's state.
            peer: The expected node id. With CURVE, the dial tries that node's keys, or the keys of all nodes if it is
                empty.

        Raises:
            EndpointInvalid: The endpoint cannot be parsed.
            NoSocket: The socket limit is reached.
        """

    async def close(self) -> None:
        """Close all listeners and connections, and release threads and descriptors. Idempotent, and bounded in time."""
