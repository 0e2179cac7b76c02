"""The state machine of a client's connection to one node, with failover to another node. No I/O.

    IDLE ──want──> DIALLING ──WELCOME──> READY ──loss or BYE──> LEAVING

    DIALLING ──> IDLE        the round has failed, and the connection fails fast
    DIALLING ──> WAITING     the round has failed otherwise
    LEAVING  ──> DIALLING    the connection had lasted `_STABLE_S`
    LEAVING  ──> WAITING     the connection was shorter
    LEAVING  ──> IDLE        the client does not reconnect
    WAITING  ──> DIALLING    the backoff has passed
    READY    ──> DIALLING    the client moves, and `set_aside` gives the open links to a second connection

A *round* dials each known address in turn, on the `coordination` channel. The `data` and `events` channels are dialled
on first use. A failure of any channel ends the whole connection, because the client should not stay with such a node.

Only `coordination` has heartbeats, so a pause or a short cut of the client's own host breaks only that channel. An
`events` link with subscriptions then stays open, but *dormant*: it sends nothing. As soon as another node answers, the
client tries its former node once more. If that node answers, also on the dormant link, then no event is lost.

A connection *fails fast* until it has connected once, and always with `reconnect=False`: the first failed round is then
reported to the callers. Otherwise it retries with backoff.

The three TCP connections end in no particular order, and a stopping node sends its replies before its BYE. So the
client reads all sockets (`DrainSockets`) before it acts on a loss. After a BYE on another channel, the outstanding
replies on `data` get a short grace period.

Wire format: `docs/spec/0001-wire.md`, sections 3 and 5.
"""

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from fdn.client.addresses import SeedAddresses, host_name, usual_endpoint
from fdn.client.attachment_decoding import FEATURE
from fdn.client.chunks import BULK, Frames, reassembled
from fdn.client.chunks import FEATURE as CHUNKS
from fdn.client.client_send_queue import ClientSendQueue, ConnectionCredit, QueuedEnvelope
from fdn.client.codec import Kind, ReceivedEnvelope, batch, decode, encode, envelope, pair_of
from fdn.client.signals import Signal
from fdn.errors import ConfigError, Denied, Error, Unreachable, VersionMismatch, may_have_run, to_wire
from fdn.messages.allowances import Allowances
from fdn.values.dtypes import FEATURE as DTYPES

if TYPE_CHECKING:
    from fdn.client.fence import Fence
    from fdn.client.serving import ClientJob
    from fdn.messages.received_reports import Reports

__all__ = (
    "ATTEMPT_S_MAX",
    "CHANNELS",
    "MOVED",
    "PROBE",
    "SILENCE_S",
    "UNACKNOWLEDGED_S",
    "ClientConnection",
    "ClientLink",
    "CloseSocket",
    "ConnectionEffect",
    "ConnectionListener",
    "DrainSockets",
    "LogNotice",
    "OpenSocket",
    "Phase",
    "SetAside",
)

CHANNELS: Final = ("coordination", "data", "events")
PROBE: Final = "scout"  # the socket name of the connection that `ClientConnection.make_probe` returns
# After the handshake, only these kinds can concern the connection itself.
_CONNECTION_KINDS: Final = frozenset({Kind.BYE, Kind.CREDIT, Kind.CORE})
# The feature that allows a RUN of events with headers.
_HEADER_RUNS: Final = "header_runs"
# The feature that allows a RUN of casts with headers, and any RUN of casts to a client.
_CAST_RUNS: Final = "cast_runs"
# by channel, the feature that allows RUN envelopes, which pack several messages
_RUNS: Final = {"data": "runs", "events": "event_runs"}
# The lowest and the highest protocol version that this client speaks.
_VERSIONS: Final = (1, 1)
# The least time that one endpoint gets in a round, unless the whole timeout is shorter.
_ATTEMPT_S_MIN: Final = 0.5
ATTEMPT_S_MAX: Final = 30.0  # per address, so that a silent address yields to the next one even without a timeout
# The least time that one IP address of a host name gets.
_ADDRESS_S_MIN: Final = 0.25
_HANDSHAKE_ROUND_TRIPS: Final = 8  # a handshake with keys needs five after TCP's own
_FAR_S: Final = 0.1  # from this round trip on, the distance may explain a timeout
_BYE: Final = batch([envelope(Kind.BYE, "", 0, 0, None, encode({"reason": "closed"}))])
_BYE_MOVED: Final = batch([envelope(Kind.BYE, "", 0, 0, None, encode({"reason": "closed", "code": "moved"}))])
MOVED: Final = "fdn.moved"  # the `to` of the CORE that names a lost connection, and of the node's answer
_HANDOVER: Final = "handover"  # the feature with which a client leaves a draining node without a gap
_NO_CREDIT: Final = ConnectionCredit((0, 1), 0)
_FLOWS: Final = "flows"  # the feature of flow control for each receiver; see `Allowances`
# The `to` of the CORE envelope in which the node reports full receivers.
_ALLOWANCES: Final = "fdn.flows"
_PROGRESS: Final = "progress"  # the feature of reports on full receivers; see `fdn.values.progress`
_REPORTS: Final = "fdn.progress"
_BYE_GRACE_S: Final = 0.25  # after a BYE, the time in which outstanding replies may still arrive
_STALL_HINT: Final = (
    "a slow `def` or a blocking client may be blocking the node's event loop, or its process is stopped; "
    "`fdn debug stacks` shows what it runs"
)
_FAR_HINT: Final = "give `timeout` seven round trips for a first request; if it has them, the node is stalled"
_SILENCE_HINT: Final = "is the node running, and the address right?"
SILENCE_S: Final = 5  # after which the heartbeats end a `coordination` connection
UNACKNOWLEDGED_S: Final = 20  # after which the kernel ends a `data` or `events` connection
_LINK_PROBE: Final = "fdn.probe"  # the `to` of a CORE that needs no credit, and that the node answers
_PROBE_S: Final = 2.0  # for that answer, if no cut has delayed the reconnection
_STABLE_S: Final = 1.0  # a connection that is lost sooner is followed by a backoff


class Phase(enum.Enum):
    """The state of a client's connection, as in the diagram of the module docstring."""

    IDLE = enum.auto()
    DIALLING = enum.auto()
    READY = enum.auto()
    LEAVING = enum.auto()
    WAITING = enum.auto()


_WAITING, _LEAVING = Phase.WAITING, Phase.LEAVING  # members of an enum are slow to look up


class OpenSocket(NamedTuple):
    """Effect: connect a new socket, or resolve the endpoint's host name.

    The driver reports a lookup's result with `ClientConnection.on_resolved` or `ClientConnection.on_unresolved`. It
    reports an invalid address with `ClientConnection.on_invalid_address`.
    """

    channel: str
    endpoint: str


class CloseSocket(NamedTuple):
    """Effect: send the frame `bye_frame`, if there is one, and close the channel's socket."""

    channel: str
    bye_frame: bytes | None


class SetAside(NamedTuple):
    """Effect: the sockets of the ready links of `connection` belong to it, and their names begin with `prefix`."""

    prefix: str
    connection: "ClientConnection"


class DrainSockets(NamedTuple):
    """Effect: read all received messages from every socket, then call `ClientConnection.on_sockets_drained`."""


class LogNotice(NamedTuple):
    """Effect: write a line to the client's log, as a warning or as information."""

    text: str
    is_warning: bool


ConnectionEffect = OpenSocket | CloseSocket | SetAside | DrainSockets | LogNotice


class ClientLink:
    """The state of one channel to the node. Its send queue outlives connections.

    Attributes:
        allowances: The limits that the node has set for full receivers.
        has_flows: Whether the node keeps a separate queue for each flow.
        has_progress: Whether the node reports on full receivers, and finds cycles.
        epoch: The number that the HELLO has given to this channel's current connection.
        former: The node id and the epoch of a lost connection, whose messages may still wait at that node; or None.
            The link sends no message until its node has answered the name of that connection.
        fences: The fences of former nodes, which hold new messages back.
        jobs: By the node's request id, the incoming calls that run or wait. Casts have the id 0, and are not listed.
        has_receivers: Whether this connection has carried a SUBSCRIBE, and so perhaps replies and reports.
        has_handover: Whether the node has the feature `handover`.
        is_dormant: Whether the link has outlived the rest of its connection.
        dialled: Whether the channel has a socket.
        ready: Whether the node has sent WELCOME.
        supports_match: Whether the node applies `match` on this channel.
        has_latest: Whether the node obeys `latest` in SUBSCRIBE.
        ends_subscriptions: Whether the node replies to the drain of a subscription with END.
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
        self.allowances = Allowances(are_patterns=name == "events")
        # A placeholder until `on_welcome`.
        self.credit = ConnectionCredit((0, 0), 0)
        self.epoch = 0
        self.former: tuple[str, int] | None = None
        self.is_former_named = False
        self.fences: list[Fence] = []
        self.jobs: dict[int, ClientJob] = {}
        self.has_receivers = self.has_handover = False
        self.dialled = False
        self.ready = False
        self.is_dormant = False
        self.supports_match = self.has_streams = self.ends_subscriptions = self.has_flows = self.has_progress = False
        self.has_latest = False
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
        """Remember a lost connection, unless an earlier one is still unnamed, or the node cannot be told any more."""
        if self.former is None and (self.has_handover or not self.ready):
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
        self.has_receivers = False
        if self.is_former_named or not self.has_handover:
            self.former = None
        self.credit = ConnectionCredit(granted, self.epoch)

    def end(self) -> None:
        """Reset the link after its socket has closed."""
        self.dialled = self.ready = self.is_dormant = self.is_early = False
        self.round_trip_s = 0.0
        self._unsent = self.early_reply = None
        self.allowances.clear()


class ConnectionListener:
    """The receiver of connection events, such as `fdn.client.core.Core`."""

    def on_ready(self, channel: str, now: float) -> None:
        """Handle a channel that has completed its handshake."""

    def awaits_replies(self) -> bool:
        """Return whether a sent request still waits for its reply."""
        return False

    def on_lost(self, error: Error, now: float) -> None:
        """Handle the loss of the connection, and of every message in flight on it. A dormant link is lost later."""

    def on_resumed(self) -> None:
        """Handle a dormant link that works again."""

    def on_envelope(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Handle an envelope that has arrived after the handshake."""


class ClientConnection:
    """The state machine that dials nodes, performs the handshake, and reconnects.

    Args:
        addresses: The addresses to dial.
        cluster: The cluster's name.
        identity: The client's id and name, for the HELLO.
        timeout_s: The handshake timeout. A round divides it among its addresses.
        reconnect: Whether to dial again after losing the node.
        epoch: The start of the counter that numbers the links' connections.
        listener: Receives the connection's events.
        emit: Receives the effects for the driver.

    Attributes:
        node: The node's identity from its WELCOME; empty before the first WELCOME.
        endpoint: The coordination endpoint that is connected, or was dialled last.
        connected: The number of successful connections.
        received: The number of received envelopes.
        failed_rounds: The number of failed rounds.
        fallback_cluster: The name to try if the first nodes refuse the cluster's name, or empty.
        on_node_keys: Takes the node's reports of the cluster's node keys. None for a client without keys.
        changed: Fires when a channel becomes ready or is lost, and when a round has failed.
    """

    def __init__(
        self,
        addresses: SeedAddresses,
        *,
        cluster: str,
        identity: Mapping[str, Any],
        timeout_s: float,
        reconnect: bool,
        epoch: int,
        listener: ConnectionListener,
        emit: "Callable[[ConnectionEffect], object]",
    ) -> None:
        self.addresses = addresses
        self.timeout_s = timeout_s
        self.phase = Phase.IDLE
        self.links = {name: ClientLink(name) for name in CHANNELS}
        self.node: dict[str, Any] = {}
        self.endpoint = ""
        self.connected = 0
        self.received = 0
        self.failed_rounds = 0
        self.changed = Signal()
        self.fallback_cluster = ""
        self.on_node_keys: Callable[[object], None] | None = None
        self._cluster = self._configured_cluster = cluster
        self._refusals: list[Error] = []  # the failures of the round before `fallback_cluster` was tried
        self._identity = identity
        self._reconnect = reconnect
        self._epoch = epoch
        self._listener = listener
        self._emit = emit
        # The endpoints that this round has not dialled yet. Each gets `_attempt_s` seconds.
        self._untried: list[str] = []
        self._attempt_s = timeout_s
        self._early_channels: list[str] = []  # the channels that callers wait for during the first connection
        self._failures: list[Error] = []
        self._denial: Error | None = None  # the previous round's `Denied`; it explains a round that has no outcome yet
        # why `data` or `events` has failed; it outlives a reconnect to the same node
        self._channel_failure: Error | None = None
        # In `WAITING`: the end of the backoff.
        self._resumes_at = 0.0
        self._ready_at = 0.0
        self._last_endpoint = ""  # endpoint of the last node that accepted this client
        # In `LEAVING`: the end of the grace period for outstanding replies.
        self._leaves_at = 0.0
        self._loss_reason = ""
        self._keeps_events = False  # in `LEAVING`: whether only `coordination` has broken
        self._is_returning = False  # whether this dial is the last chance of the dormant link's node
        self._is_draining_sockets = False

    # -- commands

    @property
    def fails_fast(self) -> bool:
        """Whether a failed round is reported to the waiting callers, and not retried."""
        return not self._reconnect or not self.connected

    def ensure_channel(self, channel: str, now: float) -> ClientLink:
        """Start connecting a channel, unless it is ready or being dialled. Return its link."""
        link = self.links[channel]
        if self.phase is Phase.IDLE:
            self._begin_round(now)
        elif self.phase is Phase.READY and not link.dialled:
            self._dial(link, self.node["endpoints"][channel], now, self.timeout_s)
        if not self.connected and channel != "coordination" and channel not in self._early_channels:
            self._early_channels.append(channel)
            self._dial_early(now)
        return link

    def failure(self) -> Error:
        """Return the error that explains the last failed round.

        Each call returns a new instance, because many callers raise it.
        """
        failures, link = self._failures, self.links["coordination"]
        is_far = self.phase is Phase.DIALLING and link.round_trip_s >= _FAR_S
        if is_far and {type(each) for each in failures} == {Unreachable}:
            failures = [*failures, _timed_out(link)]
        if len(failures) <= 1:
            only = failures[0] if failures else self._denial or self._channel_failure or self._unanswered()
            return type(only)(only.message, hint=only.hint)
        kinds = {type(each) for each in failures}
        reasons = "; ".join(each.message for each in failures)  # each message names its address
        causes = filter(None, (self._channel_failure, *failures))
        return (kinds.pop() if len(kinds) == 1 else Unreachable)(
            f"{len(failures)} nodes were tried: {reasons}", hint=_joined_hints(causes)
        )

    def disconnect(self) -> None:
        """Send BYE, close all sockets, and become idle. A later `ensure_channel` connects again."""
        self._is_draining_sockets = False
        self._close_sockets(_BYE)
        self.phase = Phase.IDLE
        self.changed.fire()

    def switch_node(self, why: str, now: float, is_warning: bool = False) -> None:
        """Send BYE to the node, and connect to another one. Requests in flight fail."""
        self._is_draining_sockets = False
        self._close_sockets(_BYE_MOVED)
        self._lose(why, now, is_warning)

    def make_probe(self, listener: ConnectionListener) -> "ClientConnection":
        """Return a second connection, with which the partition failover probes other members through `probe`.

        It has one socket, named `PROBE`, and logs nothing.
        """
        return self._make_secondary(listener, lambda channel: PROBE)

    def set_aside(self, listener: ConnectionListener, why: str, now: float, is_warning: bool) -> "ClientConnection":
        """Give the ready links to a second connection, which is returned, and connect to another node."""
        prefix = f"{self._epoch} "
        former = self._make_secondary(listener, prefix.__add__)
        former.phase, former.node, former.endpoint = Phase.READY, self.node, self.endpoint
        for name, link in list(self.links.items()):
            if link.ready:
                former.links[name] = link
                link.is_dormant = False
                self.links[name] = successor = ClientLink(name)
                successor.former, successor.fences = link.former, link.fences
                successor.has_streams = link.has_streams
                successor.send_queue.superseded = link.send_queue.superseded
                link.send_queue.is_throttled = False
                link.send_queue.wake_all()
                link.allowances.clear()
        self._emit(SetAside(prefix, former))
        self._close_sockets(None)
        self.addresses.on_lost(self.endpoint)
        self._begin_round(now)
        self._failures = []
        self._emit(LogNotice(f"{why}; trying {len(self.addresses.next_round())} addresses", is_warning))
        self.changed.fire()
        return former

    def leave(self, why: str, now: float) -> None:
        """Send BYE on a second connection, and report its end to the listener."""
        self._is_draining_sockets = False
        self._close_sockets(_BYE)
        self._lose(why, now)

    def _make_secondary(self, listener: ConnectionListener, socket_name: Callable[[str], str]) -> "ClientConnection":
        """Return a connection that has sockets of its own, never reconnects, and logs nothing."""

        def emit(effect: ConnectionEffect) -> None:
            if isinstance(effect, OpenSocket | CloseSocket):
                self._emit(effect._replace(channel=socket_name(effect.channel)))
            elif isinstance(effect, DrainSockets):
                self._emit(effect)

        return ClientConnection(
            # `float` stands in for the source of random numbers: it always returns 0.0.
            SeedAddresses((), float),
            cluster=self._cluster,
            identity=self._identity,
            timeout_s=self.timeout_s,
            reconnect=False,
            epoch=self._epoch,
            listener=listener,
            emit=emit,
        )

    def probe(self, endpoint: str, main: "ClientConnection", timeout_s: float, now: float) -> None:
        """Close this connection, and dial `endpoint` with the cluster name of the main connection `main`."""
        self.disconnect()
        self.addresses, self._cluster, self.timeout_s = SeedAddresses([endpoint], float), main._cluster, timeout_s
        self._begin_round(now)

    # -- socket events

    def on_frame(self, channel: str, frame: bytes, now: float, attachments: Sequence[bytes] = ()) -> None:
        """Decode a received frame, handle its connection-level envelopes, and pass the others to the listener."""
        link = self.links[channel]
        envelopes = decode(frame, attachments)
        if attachments and envelopes and envelopes[0].kind == Kind.CHUNK:
            envelopes = reassembled(envelopes, attachments)
        self.received += len(envelopes)
        if link.is_dormant and self.phase is Phase.READY:
            link.is_dormant = False
            self._listener.on_resumed()
        for received in envelopes:
            if link.ready and received.kind not in _CONNECTION_KINDS:
                self._listener.on_envelope(link, received, now)
            elif not link.dialled:
                return  # an earlier envelope of this frame has closed the link
            elif not link.ready:
                self._on_handshake_reply(link, received, now)
            elif received.kind == Kind.BYE:
                self._on_bye(link, received.body, now)
            elif received.kind == Kind.CREDIT and not received.to:
                link.credit.on_credit(received.body)
            elif received.kind == Kind.CREDIT and received.to == BULK:
                self._on_bulk_credit(link, received, now)
            elif received.kind == Kind.CORE and received.to == _ALLOWANCES:
                link.allowances.on_notice(received.body, now)
            elif received.kind == Kind.CORE and received.to == _REPORTS:
                link.reports.put(received.body, now)
            elif received.kind == Kind.CORE and received.to == MOVED:
                link.former = None if link.is_former_named else link.former
                self._listener.on_envelope(link, received, now)
            else:
                self._listener.on_envelope(link, received, now)

    def on_lost(self, channel: str, now: float, error: Error | None = None) -> None:
        """Handle a TCP connection that was refused or has ended.

        `error` gives a more specific reason for a failed handshake, such as a rejected key.
        """
        link = self.links[channel]
        if link.is_dormant:
            self._end_dormant(now)
        elif link.ready:
            self._leave(f"the connection to {self.endpoint} was lost", now, keeps_events=channel == "coordination")
        elif link.dialled:
            if error is not None:
                self._refused(link, error, now)
            else:
                self._attempt_failed(link, _silence(link.endpoint, ": the connection was refused"), now)

    def on_sockets_drained(self, now: float) -> None:
        """Act on the loss of the connection, now that the driver has read all received messages."""
        if self._is_draining_sockets:
            self._is_draining_sockets = False
            events = self.links["events"]
            events.is_dormant = self._keeps_events and self._reconnect and events.ready and events.has_receivers
            self._lose(self._loss_reason, now)

    def on_resolved(self, channel: str, hosts: Sequence[str], now: float) -> None:
        """Dial the IP addresses of a host name in turn.

        `data` and `events` begin with the address to which `coordination` is connected. `coordination` tries its
        previous address last.
        """
        link, last = self.links[channel], self.links["coordination"].host
        link.resolving = False
        # False sorts first: `last` comes last for `coordination`, and first for the other channels.
        link.untried = sorted(hosts, key=lambda host: (host == last) == (channel == "coordination"))
        self._emit(OpenSocket(channel, link.next_address(now)))

    def on_unresolved(self, channel: str, reason: str, now: float) -> None:
        """Handle a host name that does not resolve."""
        link = self.links[channel]
        self._attempt_failed(link, _unresolved(link.endpoint, reason), now)

    def on_invalid_address(self, channel: str, reason: str, now: float) -> None:
        """Handle an invalid address."""
        link = self.links[channel]
        error = ConfigError(f"{link.endpoint!r} cannot be dialled: {reason}", hint="expected tcp://HOST:PORT")
        self._attempt_failed(link, error, now)

    # -- time

    def tick(self, now: float) -> None:
        """Handle the expired timers: the backoff, the grace period after a BYE, and handshake timeouts."""
        if self.phase is _WAITING and now >= self._resumes_at:
            self._begin_round(now)
        if self.phase is _LEAVING and now >= self._leaves_at and not self._is_draining_sockets:
            self._is_draining_sockets = True
            self._emit(DrainSockets())
        for link in self.links.values():
            if link.dialled and not link.ready and now >= link.deadline_at:
                self._attempt_failed(link, _timed_out(link), now)
            elif link.is_dormant and self.phase is Phase.READY and now >= link.deadline_at:
                self._end_dormant(now)

    def next_deadline(self) -> float | None:
        """Return the time of the next timer for `tick`, or None."""
        if self.phase is _WAITING:
            return self._resumes_at
        if self.phase is _LEAVING:
            return self._leaves_at
        times = [link.deadline_at for link in self.links.values() if link.dialled and not link.ready]
        if (events := self.links["events"]).is_dormant and self.phase is Phase.READY:
            times.append(events.deadline_at)
        return min(times) if times else None

    # -- rounds

    def _begin_round(self, now: float) -> None:
        self._denial = next((each for each in self._failures if isinstance(each, Denied)), None)
        self.phase = Phase.DIALLING
        self._untried = self.addresses.next_round()
        self._failures = []
        # A silent address must leave time for the addresses after it.
        min_s = min(self.timeout_s, _ATTEMPT_S_MIN)
        self._attempt_s = max(self.timeout_s / max(1, len(self._untried)), min_s)
        if len(self._untried) > 1:
            self._attempt_s = min(self._attempt_s, ATTEMPT_S_MAX)
        self._try_next(now)

    def _try_next(self, now: float) -> None:
        """Dial the round's next address.

        After the last one, try `fallback_cluster` if it applies, or fail the round.
        """
        if self._untried:
            self.endpoint = self._untried.pop(0)
            self._dial(self.links["coordination"], self.endpoint, now, self._attempt_s)
            self._dial_early(now)
        elif not self.fallback_cluster:
            self._round_failed(now)
        elif self._cluster == self._configured_cluster and any(
            isinstance(each, ConfigError) for each in self._failures
        ):
            self._cluster, self._refusals = self.fallback_cluster, self._failures
            self._begin_round(now)
        else:
            if self._cluster != self._configured_cluster:
                # The fallback name has failed too, so report the failures under the configured name.
                self._cluster, self._failures = self._configured_cluster, self._refusals
            self._round_failed(now)

    def _round_failed(self, now: float) -> None:
        self.failed_rounds += 1
        if self.fails_fast:
            self.phase = Phase.IDLE
        else:
            self._back_off(now)
        self.changed.fire()

    def _back_off(self, now: float) -> None:
        self.phase = Phase.WAITING
        self._resumes_at = now + self.addresses.next_backoff_s()

    def _dial(self, link: ClientLink, endpoint: str, now: float, seconds: float) -> None:
        self._epoch += 1
        runs = _RUNS["events"], _HEADER_RUNS, _CAST_RUNS
        hello: dict[str, Any] = {
            "versions": _VERSIONS,
            "cluster": self._cluster,
            "identity": self._identity,
            "channel": link.name,
            "epoch": self._epoch,
            "role": "client",
            "features": [FEATURE, CHUNKS, DTYPES, "handled", "begun", "marks", _FLOWS, _PROGRESS, *runs],
        }
        if self._reconnect:
            hello["features"].append(_HANDOVER)
        if self.on_node_keys is not None:
            hello["features"].append("node_keys")
        # Another node with `handover` learns the name only before a newer message, so that the older ones survive.
        link.is_former_named = link.former is not None and (
            link.former[0] == self.node.get("node") or not self.links["coordination"].has_handover
        )
        if link.is_former_named:
            hello["former"] = link.former
        frame = batch([envelope(Kind.HELLO, "", 0, 0, None, encode(hello))])
        link.begin(endpoint, self._epoch, frame, now + seconds)
        link.dialled_at = now
        self._emit(OpenSocket(link.name, endpoint))

    def _dial_early(self, now: float) -> None:
        """Open the wanted channels in parallel with `coordination`, which saves the first call a whole handshake."""
        for channel in self._early_channels:
            link = self.links[channel]
            if not link.dialled and (endpoint := usual_endpoint(self.endpoint, channel)):
                self._dial(link, endpoint, now, self.timeout_s)
                link.is_early = True

    def _adopt_early(self, now: float) -> None:
        """Go on with the early links that have reached the port that the node names, and redial the others."""
        channels, self._early_channels = self._early_channels, []
        for link in (self.links[it] for it in channels if self.links[it].is_early):
            port = self.node["endpoints"][link.name].rpartition(":")[2]
            if not link.accepted or not link.endpoint.endswith(f":{port}"):
                self._end_early(link, now)
            elif link.early_reply is not None:
                self._on_handshake_reply(link, link.early_reply, now)

    def _end_early(self, link: ClientLink, now: float) -> None:
        """Give up an early dial. Its endpoint was a guess, so its failure proves nothing."""
        self._break(link)
        if self.phase is Phase.READY:
            self.ensure_channel(link.name, now)

    def _refused(self, link: ClientLink, error: Error, now: float) -> None:
        """Handle a node's refusal. Callers that wait for the connection get it as an exception."""
        self._emit(LogNotice(error.message, is_warning=False))
        link.refusal = error
        self._attempt_failed(link, error, now)

    def _attempt_failed(self, link: ClientLink, error: Error, now: float) -> None:
        """Go on after a failed dial: with the host's next IP address, or the round's next endpoint.

        A failure of `data` or `events` ends the whole connection.
        """
        if link.is_early:
            self._end_early(link, now)
            return
        for early in (it for it in self.links.values() if it.is_early and link.name == "coordination"):
            self._end_early(early, now)
        if link.untried:
            self._emit(CloseSocket(link.name, None))
            self._emit(OpenSocket(link.name, link.next_address(now)))
            self._dial_early(now)
            return
        error = self._explained(link, link.refusal or error)
        self._channel_failure = None if link.name == "coordination" else error
        self._failures.append(error)
        if link.name == "coordination":
            link.end()
            self._emit(CloseSocket(link.name, None))
            if self._is_returning:
                self._end_dormant(now)
            self._try_next(now)
        else:
            self._tear_down(error, now)
            self._round_failed(now)

    def _unanswered(self) -> Error:
        """Return the error for a dial that has no outcome yet."""
        link = next((link for link in self.links.values() if link.dialled and not link.ready), None)
        return _silence(self.endpoint) if link is None else self._explained(link, _timed_out(link))

    def _explained(self, link: ClientLink, error: Error) -> Error:
        """If an unreachable address came from a node and not from the user, add that fact to the error."""
        if (
            not isinstance(error, Unreachable)
            or error.hint in (_STALL_HINT, _FAR_HINT)
            or self.addresses.is_seed(link.endpoint)
        ):
            return error
        return _advertised(
            error, self._last_endpoint, "a member" if link.name == "coordination" else f"its {link.name} channel"
        )

    # -- the handshake

    def _on_handshake_reply(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Handle the node's reply to a HELLO: a WELCOME, or a refusal."""
        if link.is_early and self.phase is Phase.DIALLING:
            if link.early_reply is None:
                link.early_reply = received
            else:  # the node has ended the session, or has sent something that this link cannot handle yet
                self._end_early(link, now)
            return
        where, body = link.endpoint, received.body if isinstance(received.body, dict) else {}
        link.has_handover = isinstance(features := body.get("features"), list) and _HANDOVER in features
        if received.kind == Kind.REFUSED:
            self._refused(link, _refusal(where, body), now)
        elif received.kind != Kind.WELCOME:
            self._attempt_failed(
                link,
                Unreachable(
                    f"{where} answered a HELLO with kind {received.kind}", hint="is it an fdn node's base port?"
                ),
                now,
            )
        # `data` and `events` must reach the same node as `coordination`. A WELCOME without an identity passes.
        elif link.name != "coordination" and (_identity(body) or self.node).get("node") != self.node.get("node"):
            self._attempt_failed(link, Unreachable(f"another node answers at {where}"), now)
        elif link.name != "coordination":
            self._channel_failure = None
            # `_RUNS` and the other names are features that the node lists in its WELCOME. Missing credit becomes (0,
            # 0), which is no limit.
            link.supports_match = isinstance(features, list) and "match" in features
            link.has_streams = isinstance(features, list) and "streams" in features
            link.send_queue.takes_runs = isinstance(features, list) and _RUNS[link.name] in features
            header_runs = _CAST_RUNS if link.name == "data" else _HEADER_RUNS
            link.send_queue.takes_header_runs = isinstance(features, list) and header_runs in features
            link.has_flows = isinstance(features, list) and _FLOWS in features
            link.has_progress = isinstance(features, list) and _PROGRESS in features
            link.ends_subscriptions = isinstance(features, list) and "subscription_end" in features
            link.has_latest = isinstance(features, list) and "latest" in features
            link.on_welcome(pair_of(body.get("credit")) or (0, 0))
            self._fail_unsent(link, link.send_queue.on_welcome(body), now)
            self._announce(link, now)
        elif (identity := _identity(body)) is None:
            error = Unreachable(f"{where} sent a WELCOME without its endpoints", hint="is it an fdn node's base port?")
            self._attempt_failed(link, error, now)
        elif self.links["events"].is_dormant and where != self._last_endpoint and not self._is_same_process(identity):
            self._return(link, now)
        else:
            if not self._is_same_process(identity):
                self._end_dormant(now)
            elif self.links["events"].is_dormant:
                self._probe_dormant(now)
            self._is_returning = False
            self.node = identity
            self.phase = Phase.READY
            self.connected += 1
            if self.fallback_cluster and self._cluster != self._configured_cluster:
                ignored = f"FDN_CLUSTER={self._configured_cluster}"
                text = f"{where} belongs to cluster {self._cluster!r}, so {ignored} is ignored"
                self._emit(LogNotice(f"{text}; pass cluster= to accept only one name", is_warning=True))
            self.fallback_cluster = ""
            self._denial = None
            self._ready_at, self._last_endpoint = now, where
            self._failures = []
            link.on_welcome(pair_of(body.get("credit")) or (0, 0))
            self.addresses.on_connected()
            if self.connected > 1:
                self._emit(LogNotice(f"connected to {where}", is_warning=False))
            self._announce(link, now)
            self._adopt_early(now)

    def _announce(self, link: ClientLink, now: float) -> None:
        self._listener.on_ready(link.name, now)
        self.changed.fire()

    # -- a dormant link

    def _is_same_process(self, identity: Mapping[str, Any]) -> bool:
        return _process_of(identity) == _process_of(self.node)

    def _return(self, link: ClientLink, now: float) -> None:
        """Try the dormant link's node, because another node's WELCOME shows that this host has its network."""
        handshake_s = now - link.dialled_at
        self._emit(CloseSocket(link.name, _BYE))
        self._untried.insert(0, self.endpoint)
        self.endpoint = self._last_endpoint
        self._is_returning = True
        self._dial(link, self.endpoint, now, max(_ATTEMPT_S_MIN, 2 * handshake_s))

    def _probe_dormant(self, now: float) -> None:
        """Request any frame on the dormant link, which a firewall may have dropped too."""
        link = self.links["events"]
        if not link.has_frame:
            link.put_back(batch([envelope(Kind.CORE, _LINK_PROBE, 0, 0, None, encode((link.epoch, 0, 0)))]))
        # After a cut, TCP retransmits within the time that the cut has lasted.
        dormant_s = now - self._leaves_at
        link.deadline_at = now + (dormant_s + SILENCE_S if dormant_s > _ATTEMPT_S_MIN else _PROBE_S)

    def _end_dormant(self, now: float) -> None:
        self._is_returning = False
        link = self.links["events"]
        if link.is_dormant and self.phase in (Phase.READY, Phase.LEAVING):
            self._leave(self._loss_reason, now)
        elif link.is_dormant:
            self._break(link)
            self._listener.on_lost(Unreachable(self._loss_reason), now)
            self.changed.fire()

    # -- large messages

    def _on_bulk_credit(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        match received.body:
            # The dotted name is compared, not assigned: credit for an earlier connection is ignored.
            case [link.epoch, grant_or_reason]:
                self._fail_unsent(link, link.send_queue.on_bulk_credit(received.id, grant_or_reason), now)

    def _fail_unsent(self, link: ClientLink, refused: Iterable[tuple[QueuedEnvelope, Error]], now: float) -> None:
        """Fail each large message that the node does not accept, at both ends of its call.

        The local end gets a synthetic ERROR or CANCEL. If the remote end waits for the message, it gets an ERROR or
        CANCEL too.
        """
        for message, error in refused:
            # An ITEM with an empty `to` belongs to a reply stream.
            is_reply = message.kind == Kind.REPLY or (message.kind == Kind.ITEM and not message.to)
            body = to_wire(may_have_run(error) if is_reply or message.kind == Kind.ITEM else error)
            if is_reply:
                link.send_queue.put(QueuedEnvelope(Kind.ERROR, "", message.number, encode(body)))
            elif message.kind == Kind.ITEM:
                link.send_queue.put(QueuedEnvelope(Kind.CANCEL, "", message.number))
            kind = Kind.CANCEL if is_reply else Kind.ERROR
            self._listener.on_envelope(link, ReceivedEnvelope(kind, "", message.number, 0, {}, body, 0), now)

    # -- loss of the connection

    def _on_bye(self, link: ClientLink, body: Any, now: float) -> None:
        if link.is_dormant:
            self._end_dormant(now)
            return
        reason = str(body.get("reason", ""))[:300] if isinstance(body, dict) else ""
        if reason and body.get("code") == "denied":
            reason = f"the key is revoked or has expired ({reason})"
        what = "is stopping" if reason in ("", "stopping") else f"ended the session: {reason}"
        waits = link.name != "data" and self.links["data"].ready and self._listener.awaits_replies()
        self._leave(f"the node at {self.endpoint} {what}", now + _BYE_GRACE_S if waits else now)

    def _leave(self, why: str, at: float, *, keeps_events: bool = False) -> None:
        """Enter LEAVING, and schedule the loss for the time `at` at the latest."""
        self._keeps_events = keeps_events and self.phase is not Phase.LEAVING
        if self.phase is Phase.LEAVING:
            self._leaves_at = min(self._leaves_at, at)
        else:
            self.phase, self._leaves_at, self._loss_reason = Phase.LEAVING, at, why

    def _lose(self, why: str, now: float, is_warning: bool = True) -> None:
        """End the connection, and become idle, back off, or begin a new round."""
        error = Unreachable(why, hint="requests in flight may or may not have run")
        self._failures = [error]
        self._tear_down(error, now)
        if not self._reconnect:
            self.phase = Phase.IDLE
        elif now - self._ready_at < _STABLE_S:
            self._back_off(now)
        else:
            self._begin_round(now)
        if self._reconnect:
            self._emit(LogNotice(f"{why}; trying {len(self.addresses.next_round())} addresses", is_warning))
        self.changed.fire()

    def _tear_down(self, error: Error, now: float) -> None:
        """Break all links but a dormant one, and report the loss to the listener."""
        self.addresses.on_lost(self.endpoint)
        for link in self.links.values():
            if link.dialled and not link.is_dormant:
                self._break(link)
        self._listener.on_lost(error, now)

    def _break(self, link: ClientLink) -> None:
        """Close a link's socket without a BYE."""
        if link.ready and link.has_flows and link.send_queue.has_one_way:
            link.former = link.former or (self.node["node"], link.epoch)
        self._emit(CloseSocket(link.name, None))
        link.end()

    def _close_sockets(self, bye_frame: bytes | None) -> None:
        for link in self.links.values():
            if link.dialled:
                self._emit(CloseSocket(link.name, bye_frame if link.ready else None))
                link.end()


def _joined_hints(failures: Iterable[Error]) -> str:
    """Return the distinct hints of several failed addresses. A specific hint replaces the hint for silence."""
    hints = dict.fromkeys(each.hint for each in failures if each.hint not in ("", _SILENCE_HINT))
    return "; ".join(hints) or "are they running, and the addresses right?"


def _advertised(error: Error, by: str, what: str) -> Unreachable:
    """Extend a dial's error with the origin of the address: the node at `by` advertised it for `what`."""
    return Unreachable(
        f"{error.message}; the node at {by} gave that address for {what}",
        hint="if that node runs behind forwarded ports or a firewall, open its four ports and "
        "set its `advertise` to a host that this machine reaches",
    )


def _timed_out(link: ClientLink) -> Unreachable:
    if link.round_trip_s >= _FAR_S:
        message = f"the handshake with {link.endpoint} is unfinished: a round trip takes {link.round_trip_s:.2f} s"
        return Unreachable(message, hint=_FAR_HINT)
    if link.accepted:
        message = f"no node answers at {link.endpoint}: it accepts the connection, but is stalled"
        return Unreachable(message, hint=_STALL_HINT)
    return _unresolved(link.endpoint, "the name server does not answer") if link.resolving else _silence(link.endpoint)


def _unresolved(endpoint: str, reason: str) -> Unreachable:
    return Unreachable(
        f"no node answers at {endpoint}: {host_name(endpoint)!r} does not resolve: {reason}",
        hint="check the host name and the name server, or give an IP address",
    )


def _silence(endpoint: str, why: str = "") -> Unreachable:
    return Unreachable(f"no node answers at {endpoint}{why}", hint=_SILENCE_HINT)


def _identity(welcome: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the node's identity from a WELCOME, or None if it lacks the endpoints of the channels."""
    identity: Any = welcome.get("identity")
    match identity:
        case {"endpoints": {"coordination": str(), "data": str(), "events": str()}}:
            return dict(identity)
    return None


def _process_of(identity: Mapping[str, Any]) -> tuple[object, object]:
    """Return a node's id and boot generation."""
    match identity.get("incarnation"):
        case [generation, _]:
            return identity.get("node"), generation
    return identity.get("node"), None


def _refusal(endpoint: str, body: Mapping[str, Any]) -> Error:
    reason = f"{endpoint} refused this client: {body.get('reason', '')}"
    match body.get("code"):
        case "no_common_version":
            return VersionMismatch(reason, hint="use the fdn version of the cluster")
        case "wrong_cluster":
            return ConfigError(
                reason,
                hint="name the cluster: cluster= of a client, `fdn context add --cluster` for commands, or FDN_CLUSTER",
            )
        case "denied":
            return Denied(reason, hint="`fdn keys ls` lists the authorised keys")
    return Unreachable(reason, hint="try another node")
