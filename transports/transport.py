"""The transport interface: listeners, connections, and the batches that they deliver.

Two keep this contract: `fdn.transports.zmq.ZmqTransport` and its in-memory twin,
`fdn.transports.memory.MemoryTransport`. One test suite runs over both (`tests/unit/transports/test_contract.py`).

Everything here belongs to one event loop and one thread; nothing may be called from another.
"""

import enum
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import msgspec

from fdn.transports.channel import Channel
from fdn.transports.detours import StagingBudget
from fdn.transports.open_run import OpenRun
from fdn.transports.order import PeerReceivers
from fdn.transports.shm.handles import Lender
from fdn.transports.wire.envelope import Envelope

__all__ = (
    "ATTACHMENTS",
    "CHUNKS",
    "DETOURS",
    "DRAINS",
    "RUNS",
    "SENT",
    "SHARED_MEMORY",
    "WIDE_STRIPES",
    "Batch",
    "Connection",
    "ConnectionEvent",
    "ConnectionStats",
    "EventKind",
    "Listener",
    "ListenerStats",
    "OnEvent",
    "Receive",
    "Transport",
)

ATTACHMENTS: Final = "attachments"  # a feature of the handshake: frames behind a batch are understood
SHARED_MEMORY: Final = "shared_memory"  # in a WELCOME: the listener sees the dialler's probe, and takes handles
CHUNKS: Final = "chunks"  # feature: large messages in pieces
SENT: Final = "sent"  # feature: each batch carries its time of sending
RUNS: Final = "runs"  # feature: similar CASTs in one envelope
DETOURS: Final = "detours"  # feature: staged or striped messages
WIDE_STRIPES: Final = "wide_stripes"  # feature: stripes on which pieces cost half of their size in credit
DRAINS: Final = "drains"  # in a HELLO: the dialler drains a connection before it changes the route


class Batch(msgspec.Struct, eq=False):
    """One received ZeroMQ message, decoded.

    Attributes:
        source: The routing id that the ROUTER gave the connection; empty on a dialled connection.
        envelopes: At least one; bodies are `msgspec.Raw` views into the frame, or a `Parcel` with attachments.
        size: Bytes of the batch frame and all attachments, the unit of credit; and what handles count.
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


Receive = Callable[[Batch], None]


class EventKind(enum.Enum):
    """What became of a dialled connection. At most one of the last five comes, and it is the last event."""

    CONNECTED = "connected"  # the ZMTP handshake is done; the HELLO is on its way
    REFUSED = "refused"  # no listener at the endpoint: the process is gone, or never ran
    UNREACHABLE = "unreachable"  # no answer within the connect timeout, or no route
    FAILED = "failed"  # something answered, but not a ZeroMQ peer we can speak with
    DENIED = "denied"  # it does not take our key, or does not hold the one that it was dialled with
    CLOSED = "closed"  # an established connection ended: closed, reset, or heartbeats missed


@dataclass(frozen=True, slots=True)
class ConnectionEvent:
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
    dropped: int = (
        0  # queued here when the connection ended (what libzmq held is not counted), or past `exempt_bytes_max`
    )
    unsendable: int = 0  # envelopes that could not be encoded into one frame
    hwm_hits: int = 0  # sends that met EAGAIN
    credit_stalls: int = 0  # flushes that found no credit
    queued_messages: int = 0
    queued_bytes: int = 0
    batches_received: int = 0
    malformed: int = 0
    transfers: int = 0  # large messages that go in pieces, waiting or under way
    transfers_bytes: int = 0  # unsent bytes of large messages
    transfers_refused: int = 0  # large messages that the peer refused
    credit_messages: int = -1  # messages that may be sent before the next CREDIT; -1 means no limit
    packed_bytes_in: int = 0  # bytes of compressed frames before compression
    packed_bytes_out: int = 0  # bytes after compression; `bytes_sent` and credit count uncompressed bytes
    shed: int = 0  # queued messages of a priority below 0 that were dropped for more urgent ones
    superseded: int = 0  # queued messages replaced by a newer message of the same name


@dataclass(frozen=True, slots=True)
class ListenerStats:
    """Counters of one listener since it was bound."""

    batches_received: int = 0
    messages_received: int = 0
    bytes_received: int = 0
    malformed: int = 0  # frames or envelopes that violate the wire specification
    oversized: int = 0  # received frames above `frame_bytes_max`
    refused_sends: int = 0  # sends to a peer that was gone, or whose queue was full
    turned_away: int = 0  # connections closed because they had not introduced themselves in time, or were too many


class Listener(Protocol):
    """A bound ROUTER, or its twin."""

    @property
    def endpoint(self) -> str:
        """Where it listens, with the port that was really bound."""

    def send(self, source: bytes, envelope: Envelope, takes_chunks: bool = False) -> bool:
        """Send one envelope back on the connection `source`. Never waits.

        Only for handshake answers and for clients, which have no listener of their own. The attachments of a `Parcel`
        go as frames; whether the peer understands them is the caller's to know. The first of an idle period leaves at
        once, those that follow within the same pass of the loop with it, in order (`fdn.transports.answers`).
        With `takes_chunks`, a body above the frame limit leaves in pieces.

        Returns:
            False when the peer is gone or its queue is full; the envelope is then counted and dropped. `gone` says
            which. True when it was accepted: it leaves unless the peer goes first.
        """

    @property
    def gone(self) -> bool:
        """Whether the last `send` that was refused found no such connection, rather than a full queue."""

    def admit(self, source: bytes) -> None:
        """Mark this connection's peer as identified. Call it while one of its messages is being received.

        A transport whose connections cost resources closes unidentified ones after `introduction_s`.
        """

    def expel(self, source: bytes) -> None:
        """Undo `admit`. Messages already sent to the connection still leave."""

    def blame(self, source: bytes, messages: int) -> None:
        """Count unexpected messages on this connection. Call it while one of its messages is being received.

        A transport whose connections cost resources closes the connection past `flood_per_s` such messages a second.
        Unreadable messages count automatically. So does all traffic on coordination and gossip, which have no credit.
        """

    def stats(self) -> ListenerStats: ...

    def close(self) -> None:
        """Stop listening and drop every connection at once. Idempotent."""


class Connection(Protocol):
    """A dialled DEALER for one attempt, or its twin. It never reconnects: its owner dials again.

    Order: envelopes sent with `send` arrive in that order, those sent with `send_exempt` likewise; between the
    two nothing is promised. A message in chunks keeps its order only as `fdn.transports.order` says.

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
        """Whether the queue has reached `outbox_messages_max` or `outbox_bytes_max`: a sender should `wait_room`."""

    def shed(self, priority: int, size: int) -> list[Envelope]:
        """Make room for one message of this priority and size, which is then sent in any case: drop queued ones of
        lower priorities below 0. Returns those; none if that is not enough.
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
    def backoff_s(self) -> float:
        """The current pause between retransmissions of unacknowledged packets; 0 if none are known to be lost."""

    @property
    def backlog(self) -> int:
        """Bytes that wait in the queue, as estimated for its bounds."""

    @property
    def has_credit(self) -> bool:
        """Whether the peer takes a further batch now; one that does not has not finished with what it has got."""

    def send(
        self, envelope: Envelope, deadline_at: float = 0.0, on_expired: Callable[[Envelope], None] | None = None
    ) -> None:
        """Queue one envelope. Never waits.

        The first of an idle period leaves at once; those that follow within the same loop pass leave together.

        Args:
            envelope: Must not be changed afterwards. Its borrowed attachments may, except those of a CALL before its
                answer or its CANCEL. Its `deadline_ms` is written when the batch is encoded.
            deadline_at: Loop time after which it must not be sent, or 0.0 for none. What expires in the queue is
                counted and handed to `on_expired`.
        """

    def send_cast(self, to: str, body: Any) -> OpenRun:
        """Queue a CAST that has only an address and a body. Consecutive casts to one address leave as one envelope.

        Args:
            to: Is compared by identity.
            body: As in an `Envelope`.

        Returns:
            Where bodies for the same address may be added instead of calling this again, for as long as it takes them.
        """

    def send_ranked(
        self,
        envelope: Envelope,
        priority: int,
        latest: str = "",
        deadline_at: float = 0.0,
        on_expired: Callable[[Envelope], None] | None = None,
    ) -> None:
        """Queue one envelope beside those of `send`: ahead of them or, below priority 0, behind; none starves.

        Order is kept among those of one priority. What has left the queue is overtaken by nothing.

        Args:
            envelope: As for `send`.
            priority: Higher leaves first; `send` has 0.
            latest: Takes the place of the one of this name and address that still waits; empty for none.
            deadline_at: As for `send`.
            on_expired: As for `send`.
        """

    def send_exempt(self, envelope: Envelope) -> None:
        """Queue an envelope that needs no credit: handshakes, replies, errors, cancels, CREDIT itself."""

    def grant(self, messages: int, bytes_: int) -> None:
        """Raise the totals that may be sent on this connection (absolute; a lower value than held is ignored).

        Until the first call there is no limit on `send`. (0, 0) lifts the limit.
        """

    def lend_by(self, lender: Lender) -> None:
        """From now on pass attachments that lie in shared memory as handles: the peer is on this host.

        The lender's `end` is called when the connection ends.
        """

    def use_detour(self, staging: StagingBudget | None, stripes: int) -> None:
        """Send large messages through shared memory, or without `staging` over `stripes` connections, if possible."""

    def add_stripes(self, count: int) -> bool:
        """Spread large messages over `count` connections, unless another detour serves them. Return whether it does.

        Call it again after each round trip until it succeeds: an offer of shared memory gets that long to be accepted.
        """

    def agree(self, features: Collection[str]) -> None:
        """Use the optional parts of the protocol that the peer's WELCOME names; none until then."""

    def grant_bulk(self, total: int) -> None:
        """Raise the bytes of large messages that may be begun on this connection; absolute, as for `grant`."""

    @property
    def bulk_full(self) -> bool:
        """Return whether the queue of large messages is full, so that their senders should `wait_room`. Small ones need
        not.
        """

    def withdraw(self, kinds: Collection[int], message_id: int) -> None:
        """Stop sending the large message of one of these kinds with this id, if one is under way."""

    def on_refused(self, transfer_id: int) -> Envelope | None:
        """The peer does not take this transfer: give it up. Returns its message, without its payload."""

    def has_room(self, size: int) -> bool:
        """Return whether the queue has room for a message with a body of this size in bytes."""

    async def wait_room(self, size: int = 0) -> None:
        """Return when the queue has room again, or the connection has ended (see the events for which).

        Args:
            size: Bytes of the body that there is to be room for.
        """

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Call back once, in a later turn of the loop, when nothing waits here and the network takes frames.

        What is sent before that turn goes first. There is one callback at a time; a later one takes its place. It is
        not called any more when the connection has ended.
        """

    def stats(self) -> ConnectionStats: ...

    def close(self, linger_s: float = 0.0) -> None:
        """Close. Idempotent; no event follows.

        Args:
            linger_s: How long what has been queued may still leave, in the background; 0.0 drops it.
        """


class Transport(Protocol):
    """The network access of one plane: it binds listeners and dials connections."""

    def listen(self, channel: Channel, endpoint: str, receive: Receive) -> Listener:
        """Bind.

        Args:
            channel: Selects the socket's limits.
            endpoint: `tcp://HOST:PORT` (port 0: ephemeral; IPv6 in brackets) or `ipc://PATH`; `memory://NAME` for
                the twin.
            receive: Called with each batch, in the order of arrival per source; must not raise.

        Raises:
            EndpointInUse: The port or path is taken.
            EndpointInvalid: It cannot be parsed, or the host is not one of this machine.
        """

    def dial(self, channel: Channel, endpoint: str, receive: Receive, on_event: OnEvent, peer: str = "") -> Connection:
        """Connect, in the background. What is sent before `CONNECTED` waits in the queue.

        Args:
            channel: As in `listen`.
            endpoint: As in `listen`.
            receive: As in `listen`.
            on_event: Called with what becomes of the connection.
            peer: The node id that is expected there, by whose keys it is dialled if there are any; empty: any node's.

        Raises:
            EndpointInvalid: It cannot be parsed.
            NoSocket: There are too many.
        """

    async def close(self) -> None:
        """Close what is still open and release threads and descriptors. Bounded, idempotent."""
