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

`fdn.client.client_link` holds the state of each channel. Wire format: `docs/spec/0001-wire.md`, sections 3 and 5.
"""

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from fdn.client import dial_errors
from fdn.client.chunks import BULK
from fdn.client.client_link import MOVED, ClientLink
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, ReceivedEnvelope, batch, decode, encode, envelope, pair_of
from fdn.client.handshake import (
    client_features,
    features_of,
    hello_frame,
    identity_of,
    process_of,
    refusal_of,
    version_mismatch,
)
from fdn.client.known_cluster import KnownCluster
from fdn.client.next_node import SeedAddresses, usual_endpoint
from fdn.client.signals import Signal
from fdn.errors import ConfigError, Denied, Error, Unreachable

__all__ = (
    "ATTEMPT_S_MAX",
    "CHANNELS",
    "PROBE",
    "SILENCE_S",
    "UNACKNOWLEDGED_S",
    "ClientConnection",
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
# The least time that one endpoint gets in a round, unless the whole timeout is shorter.
_ATTEMPT_S_MIN: Final = 0.5
ATTEMPT_S_MAX: Final = 30.0  # per address, so that a silent address yields to the next one even without a timeout
_BYE: Final = batch([envelope(Kind.BYE, "", 0, 0, None, encode({"reason": "closed"}))])
_BYE_MOVED: Final = batch([envelope(Kind.BYE, "", 0, 0, None, encode({"reason": "closed", "code": "moved"}))])
# The `to` of the CORE envelope in which the node reports full receivers.
_ALLOWANCES: Final = "fdn.flows"
_REPORTS: Final = "fdn.progress"
_BYE_GRACE_S: Final = 0.25  # after a BYE, the time in which outstanding replies may still arrive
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
        identity: The client's id and name, for the HELLO.
        timeout_s: The handshake timeout. A round divides it among its addresses.
        reconnect: Whether to dial again after losing the node.
        epoch: The start of the counter that numbers the links' connections.
        emit: Receives the effects for the driver.

    Attributes:
        node: The node's identity from its WELCOME; empty before the first WELCOME.
        endpoint: The coordination endpoint that is connected, or was dialled last.
        connected: The number of successful connections.
        received: The number of received envelopes.
        failed_rounds: The number of failed rounds.
        fallback_cluster: The name to try if the first nodes refuse the cluster's name, or empty.
        reads_notes: Whether the node may send noted values. It applies from the next handshake on.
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
        self.reads_notes = True
        self.known_cluster = KnownCluster(lambda text: emit(LogNotice(text, is_warning=True)))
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
        is_far = self.phase is Phase.DIALLING and link.round_trip_s >= dial_errors.FAR_S
        if is_far and {type(each) for each in failures} == {Unreachable}:
            failures = [*failures, dial_errors.timed_out(link)]
        if len(failures) > 1:
            return dial_errors.combined(failures, self._channel_failure)
        only = failures[0] if failures else self._denial or self._channel_failure or self._unanswered()
        return type(only)(only.message, hint=only.hint, **only.facts)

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
                successor.has_streams, successor.features = link.has_streams, link.features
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

    def on_frame(self, channel: str, frame: bytes | memoryview, now: float, attachments: Sequence[bytes] = ()) -> None:
        """Decode a received frame, handle its connection-level envelopes, and pass the others to the listener."""
        link = self.links[channel]
        envelopes = decode(frame, attachments)
        if envelopes and envelopes[0].kind == Kind.CHUNK:
            envelopes = link.chunk_reader.on_batch(envelopes, attachments)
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

    def on_lost(self, channel: str, now: float, error: Error | None = None, cause: str = "") -> None:
        """Handle a TCP connection that was refused or has ended.

        `error` gives a more specific reason for a failed handshake, such as a rejected key. `cause` says why a dial
        has failed, if the node has not refused it.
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
                why = f": {cause or 'the connection was refused'}"
                self._attempt_failed(link, dial_errors.silence(link.endpoint, why), now)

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
        self._attempt_failed(link, dial_errors.unresolved(link.endpoint, reason), now)

    def on_invalid_address(self, channel: str, reason: str, now: float) -> None:
        link = self.links[channel]
        error = ConfigError(f"{link.endpoint!r} cannot be dialled: {reason}", hint="expected tcp://HOST:PORT")
        self._attempt_failed(link, error, now)

    # -- time

    def tick(self, now: float) -> None:
        """Handle the expired timers: the backoff, the grace period after a BYE, handshake timeouts, and pacing."""
        if self.phase is _WAITING and now >= self._resumes_at:
            self._begin_round(now)
        if self.phase is _LEAVING and now >= self._leaves_at and not self._is_draining_sockets:
            self._is_draining_sockets = True
            self._emit(DrainSockets())
        for link in self.links.values():
            if link.dialled and not link.ready and now >= link.deadline_at:
                self._attempt_failed(link, dial_errors.timed_out(link), now)
            elif link.is_dormant and self.phase is Phase.READY and now >= link.deadline_at:
                self._end_dormant(now)
            if 0.0 < link.send_queue.resumes_at <= now:
                link.send_queue.resumes_at = 0.0

    def next_deadline(self) -> float | None:
        """Return the time of the next timer for `tick`, or None."""
        if self.phase is _WAITING:
            return self._resumes_at
        if self.phase is _LEAVING:
            return self._leaves_at
        times = [link.deadline_at for link in self.links.values() if link.dialled and not link.ready]
        if (events := self.links["events"]).is_dormant and self.phase is Phase.READY:
            times.append(events.deadline_at)
        if resumes_at := self.links["data"].send_queue.resumes_at:
            times.append(resumes_at)
        if resumes_at := events.send_queue.resumes_at:
            times.append(resumes_at)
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
        # Another node learns the name only before a newer message, so that the older ones survive.
        # It answers that notice only for a client with `handover`, which a client without reconnection lacks.
        link.is_former_named = link.former is not None and (
            link.former[0] == self.node.get("node") or not self._reconnect
        )
        frame = hello_frame(
            cluster=self._cluster,
            identity=self._identity,
            channel=link.name,
            epoch=self._epoch,
            features=client_features(
                reconnects=self._reconnect, has_keys=self.on_node_keys is not None, reads_notes=self.reads_notes
            ),
            former=link.former if link.is_former_named else None,
            store=self.known_cluster.store,
            now=now,
        )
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
        return (
            dial_errors.silence(self.endpoint) if link is None else self._explained(link, dial_errors.timed_out(link))
        )

    def _explained(self, link: ClientLink, error: Error) -> Error:
        """If an unreachable address came from a node and not from the user, add that fact to the error."""
        if not dial_errors.blames_address(error) or self.addresses.is_seed(link.endpoint):
            return error
        return dial_errors.advertised(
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
        if received.kind == Kind.REFUSED:
            self._refused(link, refusal_of(where, body), now)
        elif received.kind != Kind.WELCOME:
            self._attempt_failed(
                link,
                Unreachable(
                    f"{where} answered a HELLO with kind {received.kind}", hint="is it an fdn node's base port?"
                ),
                now,
            )
        # `data` and `events` must reach the same node as `coordination`. A WELCOME without an identity passes.
        elif link.name != "coordination" and (identity_of(body) or self.node).get("node") != self.node.get("node"):
            self._attempt_failed(link, Unreachable(f"another node answers at {where}"), now)
        elif link.name != "coordination":
            self._channel_failure = None
            link.features = features_of(body)
            link.has_streams = "streams" in link.features
            # Missing credit becomes (0, 0), which is no limit.
            link.on_welcome(pair_of(body.get("credit")) or (0, 0))
            link.transit.age_s(received.meta, now)
            self._fail_unsent(link, link.send_queue.on_welcome(body), now)
            self._announce(link, now)
        elif (identity := identity_of(body)) is None:
            error = Unreachable(f"{where} sent a WELCOME without its endpoints", hint="is it an fdn node's base port?")
            self._attempt_failed(link, error, now)
        elif (mismatch := version_mismatch(where, body)) is not None:
            self._refused(link, mismatch, now)
        elif (avoided := self.known_cluster.refusal(where, body.get("cluster_id"), now)) is not None:
            self._attempt_failed(link, avoided, now)
        elif self.links["events"].is_dormant and where != self._last_endpoint and not self._is_same_process(identity):
            self._return(link, now)
        else:
            if not self._is_same_process(identity):
                self._end_dormant(now)
            elif self.links["events"].is_dormant:
                self._probe_dormant(now)
            self._is_returning = False
            self.node = identity
            self.known_cluster.on_welcome(body)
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

    def may_note(self) -> bool:
        """Return whether a value is worth its type notes. Without a node, the send queue decides later."""
        return self.known_cluster.takes_notes or self.phase is not Phase.READY

    def accept_notes(self, is_on: bool) -> None:
        """Record whether the node accepts type notes. If it does not, the queued messages lose theirs."""
        self.known_cluster.takes_notes = is_on
        for link in self.links.values():
            link.send_queue.accept_notes(is_on)

    def _announce(self, link: ClientLink, now: float) -> None:
        self.accept_notes(self.known_cluster.takes_notes)
        self._listener.on_ready(link.name, now)
        self.changed.fire()

    # -- a dormant link

    def _is_same_process(self, identity: Mapping[str, Any]) -> bool:
        return process_of(identity) == process_of(self.node)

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
        """Fail each large message that the node does not accept, at both ends of its call."""
        for message, error in refused:
            self._listener.on_envelope(link, link.fail_unsent(message, error), now)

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
        if link.ready and link.send_queue.has_one_way:
            link.former = link.former or (self.node["node"], link.epoch)
        self._emit(CloseSocket(link.name, None))
        link.end()

    def _close_sockets(self, bye_frame: bytes | None) -> None:
        for link in self.links.values():
            if link.dialled:
                self._emit(CloseSocket(link.name, bye_frame if link.ready else None))
                link.end()
