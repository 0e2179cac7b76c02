"""One channel of a client's connection: its send queue, its credit and its dial. No I/O.

`fdn.client.connection` dials the links, and decides what the failure of one means for the others.
"""

from typing import TYPE_CHECKING, Final

from fdn.client.chunks import ChunkReader, Frames
from fdn.client.client_send_queue import ClientSendQueue, ConnectionCredit, QueuedEnvelope
from fdn.client.codec import Kind, ReceivedEnvelope, encode
from fdn.errors import Error, may_have_run, to_wire
from fdn.messages.allowances import Allowances
from fdn.values.transit_time import TransitTime

if TYPE_CHECKING:
    from fdn.client.fence import Fence
    from fdn.client.serving import ClientJob, ServedName
    from fdn.messages.received_reports import Reports

__all__ = ("MOVED", "ClientLink")

# The least time that one IP address of a host name gets.
_ADDRESS_S_MIN: Final = 0.25
_HANDSHAKE_ROUND_TRIPS: Final = 8  # a handshake with keys needs five after TCP's own
MOVED: Final = "fdn.moved"  # the `to` of the CORE that names a lost connection, and of the node's answer
_NO_CREDIT: Final = ConnectionCredit((0, 1), 0)


class ClientLink:
    """The state of one channel to the node. Its send queue outlives connections.

    Attributes:
        allowances: The limits that the node has set for full receivers.
        transit: The time in transit of the node's casts and events on this connection.
        epoch: The number that the HELLO has given to this channel's current connection.
        former: The node id and the epoch of a lost connection, whose messages may still wait at that node; or None.
            The link sends no message until its node has answered the name of that connection.
        fences: The fences of former nodes, which hold new messages back.
        jobs: By the node's request id, the incoming calls that run or wait. Casts have the id 0, and are not listed.
        called_at: The time at which the last CALL or CAST was read. The node pings an idle client with a CALL.
        silence_s: The length of a recent pause between those, which a call may have spent in the socket.
        silence_counts_until: The time until which calls from that pause may be read.
        held_services: The services that begin no job until the node has replied to a ping, with the time of that ping.
        has_receivers: Whether this connection has carried a SUBSCRIBE, and so perhaps replies and reports.
        is_dormant: Whether the link has outlived the rest of its connection.
        dialled: Whether the channel has a socket.
        ready: Whether the node has sent WELCOME.
        features: The features of the node on this channel.
        has_streams: Whether the node may store some subjects in durable streams.
        resolving: Whether the driver is looking up the endpoint's host name.
        accepted: Whether the endpoint has accepted the TCP connection.
        round_trip_s: The round trip of TCP's handshake; 0 if it is unknown.
        is_early: Whether the link dials its usual port beside `coordination`, before the node has named its endpoint.
        early_reply: The node's reply to such a dial, while `coordination` is not ready.
        host: The IP address of the host name that was dialled last.
        untried: The remaining IP addresses of the host name.
        refusal: The error from a node at an earlier IP address of the host name.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.send_queue = ClientSendQueue(name)
        self.chunk_reader = ChunkReader()
        self.allowances = Allowances(are_patterns=name == "events")
        self.credit = ConnectionCredit((0, 0), 0)
        self.transit = TransitTime()
        self.epoch = 0
        self.former: tuple[str, int] | None = None
        self.is_former_named = False
        self.fences: list[Fence] = []
        self.jobs: dict[int, ClientJob] = {}
        self.called_at = self.silence_s = self.silence_counts_until = 0.0
        self.held_services: dict[ServedName, float] = {}
        self.has_receivers = False
        self.dialled = False
        self.ready = False
        self.is_dormant = False
        self.features: list[object] = []
        self.has_streams = False
        self._reports: Reports | None = None
        self.endpoint = ""
        # The handshake's deadline at the current IP address. `_dial_ends_at` is the deadline for all addresses of the
        # endpoint.
        self.deadline_at = 0.0
        self.dialled_at = 0.0
        self.resolving = self.accepted = False
        self.round_trip_s = 0.0
        self.is_early = False
        self.early_reply: ReceivedEnvelope | None = None
        self.host = ""
        self.untried: list[str] = []
        self.refusal: Error | None = None
        self._hello = b""
        self._dial_ends_at = 0.0
        # The frame to send before any other: the HELLO, or a frame from `put_back`.
        self._unsent: bytes | Frames | None = None

    def next_frame(self, now: float) -> bytes | Frames | None:
        """Return the next frame to send, or None."""
        if self._unsent is not None:
            frame, self._unsent = self._unsent, None
            return frame
        if not self.ready or self.is_dormant:
            return None
        if self.former is None or not self.send_queue.has_queued_message:
            return self.send_queue.next_batch(self.credit, now)
        if not self.is_former_named:
            self.is_former_named = True
            self.send_queue.put(QueuedEnvelope(Kind.CORE, MOVED, 0, encode(self.former)))
        return self.send_queue.next_batch(_NO_CREDIT, now)

    @property
    def reports(self) -> "Reports":
        """The node's reports on the receivers for which this client's messages wait."""
        if self._reports is None:
            from fdn.messages.received_reports import Reports  # imported late, because most clients never wait

            self._reports = Reports(are_patterns=self.name == "events")
        return self._reports

    def name_former(self, former: tuple[str, int]) -> None:
        """Remember a lost connection, unless an earlier one is still unnamed."""
        if self.former is None:
            self.former = former
            self.is_former_named = False

    def put_back(self, frame: bytes | Frames) -> None:
        """Put back a frame that the socket has not accepted, so that `next_frame` returns it again."""
        self._unsent = frame

    @property
    def has_frame(self) -> bool:
        """Whether a frame can be sent now."""
        return self._unsent is not None or (self.ready and self.send_queue.ready(self.credit) and not self.is_dormant)

    def begin(self, endpoint: str, epoch: int, hello: bytes, deadline_at: float) -> None:
        """Reset the link for a new socket, whose first frame is `hello`."""
        self.endpoint, self.epoch, self._unsent, self.deadline_at = endpoint, epoch, hello, deadline_at
        self.dialled, self.ready, self.accepted = True, False, False
        self._hello, self._dial_ends_at = hello, deadline_at
        self.resolving, self.untried, self.refusal = False, [], None

    def next_address(self, now: float) -> str:
        """Return the endpoint at the next untried address, which gets its share of the remaining time."""
        self.deadline_at = now + max((self._dial_ends_at - now) / len(self.untried), _ADDRESS_S_MIN)
        self.host, self._unsent = self.untried.pop(0), self._hello
        return f"tcp://{self.host}:{self.endpoint.rpartition(':')[2]}"

    def on_accepted(self, round_trip_s: float, now: float) -> None:
        """Record that TCP has connected, and give the handshake with a far node the time that it needs."""
        self.accepted = True
        if round_trip_s:
            self.round_trip_s = round_trip_s
            self.deadline_at = max(self.deadline_at, now + _HANDSHAKE_ROUND_TRIPS * round_trip_s)

    def on_welcome(self, granted: tuple[int, int]) -> None:
        """Mark the link as ready, with the initial credit of the node's WELCOME."""
        self.ready = True
        self.is_early = False
        self.transit = TransitTime()
        self.has_receivers = False
        if self.is_former_named:
            self.former = None
        self.credit = ConnectionCredit(granted, self.epoch)

    def fail_unsent(self, message: QueuedEnvelope, error: Error) -> ReceivedEnvelope:
        """Fail a message that the node does not accept. Return a synthetic ERROR or CANCEL for the call's local end.

        If the remote end waits for the message, it gets an ERROR or CANCEL too.
        """
        # An ITEM with an empty `to` belongs to a reply stream.
        is_reply = message.kind == Kind.REPLY or (message.kind == Kind.ITEM and not message.to)
        body = to_wire(may_have_run(error) if is_reply or message.kind == Kind.ITEM else error)
        if is_reply:
            self.send_queue.put(QueuedEnvelope(Kind.ERROR, "", message.number, encode(body)))
        elif message.kind == Kind.ITEM:
            self.send_queue.put(QueuedEnvelope(Kind.CANCEL, "", message.number))
        return ReceivedEnvelope(Kind.CANCEL if is_reply else Kind.ERROR, "", message.number, 0, {}, body)

    def end(self) -> None:
        """Reset the link after its socket has closed."""
        self.dialled = self.ready = self.is_dormant = self.is_early = False
        self.round_trip_s = 0.0
        self._unsent = self.early_reply = None
        self.chunk_reader = ChunkReader()
        self.allowances.clear()
