"""A client's connection to one node on three channels, with failover to another node. Wire format: sections 3 and 5.

    IDLE ──want──> DIALLING ──WELCOME──> READY ──lost, or BYE──> LEAVING ──> DIALLING, at once, or when this one did
      ^               │                                                      not last, after a pause (WAITING)
      └──nobody, and ─┴─ nobody ──> WAITING ──> DIALLING
         it fails fast

A *round* tries every address that is known, one after the other. The channels `data` and `events` are dialled when they
are first wanted, and one that fails ends the connection as a whole: its node is not one to stay with. It *fails fast*,
reporting the first round without an answer, until it was connected once, and always when it was told not to reconnect;
later it goes on, with pauses.

Three connections end in no particular order, and a node that stops answers first and says goodbye then. So what has
come on the others is taken in before a loss counts (`Sweep`), and after a BYE on one of them the answers that are still
awaited get a moment.
"""

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from fdn.client.addresses import SeedAddresses, host_name
from fdn.client.chunks import BULK, Frames, reassembled
from fdn.client.chunks import FEATURE as CHUNKS
from fdn.client.codec import Kind, ReceivedEnvelope, batch, decode, encode, envelope, pair_of
from fdn.client.outbox import ClientOutbox, Credit, QueuedEnvelope
from fdn.client.parts import FEATURE
from fdn.client.signals import Signal
from fdn.errors import ConfigError, Denied, Error, Unreachable, VersionMismatch, may_have_run, to_wire
from fdn.messages.allowances import Allowances
from fdn.values.dtypes import FEATURE as DTYPES

__all__ = (
    "ATTEMPT_S_MAX",
    "CHANNELS",
    "SCOUT",
    "ClientConnection",
    "ClientLink",
    "Hang",
    "LogNotice",
    "OpenSocket",
    "Owner",
    "Phase",
    "Sweep",
)

CHANNELS: Final = ("coordination", "data", "events")
SCOUT: Final = "scout"  # the name of the socket of `ClientConnection.make_scout`
_HEADER_RUNS: Final = "header_runs"
_RUNS: Final = {"data": "runs", "events": "event_runs"}  # the feature that allows runs, by channel
_VERSIONS: Final = (1, 1)
_ATTEMPT_S_LEAST: Final = 0.5
ATTEMPT_S_MAX: Final = 30.0  # even without a time limit, a silent address yields to the next one
_ADDRESS_S_LEAST: Final = 0.25
_FAREWELL: Final = batch([envelope(Kind.BYE, "", 0, 0, None, encode({"reason": "closed"}))])
_MOVED: Final = batch([envelope(Kind.BYE, "", 0, 0, None, encode({"reason": "closed", "code": "moved"}))])
_FLOWS: Final = "flows"  # the feature of allowances
_ALLOWANCES: Final = "fdn.flows"
_GOODBYE_S: Final = 0.25  # between a BYE and the end of what is under way
_STALL_HINT: Final = (
    "a slow `def` or a blocking client may be blocking the node's event loop, or its process is stopped; "
    "`fdn debug stacks` shows what it runs"
)
_SILENCE_HINT: Final = "is the node running, and the address right?"
_LASTING_S: Final = 1.0  # a connection lost sooner than that is followed by a pause


class Phase(enum.Enum):
    """The state of a client's connection, as in the diagram of the module docstring."""

    IDLE = enum.auto()
    DIALLING = enum.auto()
    READY = enum.auto()
    LEAVING = enum.auto()
    WAITING = enum.auto()


_WAITING, _LEAVING = Phase.WAITING, Phase.LEAVING  # members of an enum are slow to look up


class OpenSocket(NamedTuple):
    """Connect a fresh socket, or look up the host name and call `ClientConnection.on_resolved` or `.on_unresolved`.

    An invalid address is reported with `ClientConnection.on_undialled`.
    """

    channel: str
    endpoint: str


class Hang(NamedTuple):
    """Close the socket, after sending `farewell` if there is one."""

    channel: str
    farewell: bytes | None


class Sweep(NamedTuple):
    """Take in what has come on every socket, then call `ClientConnection.on_swept`."""


class LogNotice(NamedTuple):
    """For the log: the node was lost (a warning), or found again."""

    text: str
    is_warning: bool


class ClientLink:
    """One channel. Its outbox outlives connections.

    Attributes:
        allowances: The limits that the node has set for full receivers.
        has_flows: Whether the node queues each flow by itself.
        epoch: Of this connection.
        former: The node id and the epoch of the lost connection, whose messages may still wait at that node; or None.
        dialled: Whether it has a socket.
        ready: Whether the node has said WELCOME.
        matches: Whether the node applies `match` on this channel.
        ends_subscriptions: Whether the node answers the drain of a subscription with END.
        has_streams: Whether the node may store some subjects in durable streams.
        resolving: Whether the driver is looking up the endpoint's host name.
        accepted: Whether the endpoint has accepted the TCP connection.
        host: The address of that name that was dialled last.
        untried: The remaining addresses of that name.
        refusal: The error from a node at an earlier address of that name.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.outbox = ClientOutbox()
        self.allowances = Allowances(are_patterns=name == "events")
        self.credit = Credit((0, 0), 0)
        self.epoch = 0
        self.former: tuple[str, int] | None = None
        self.dialled = False
        self.ready = False
        self.matches = self.has_streams = self.ends_subscriptions = self.has_flows = False
        self.endpoint = ""
        self.gives_up_at = 0.0
        self.resolving = self.accepted = False
        self.host = ""
        self.untried: list[str] = []
        self.refusal: Error | None = None
        self._hello = b""
        self._dial_ends_at = 0.0
        self._held: bytes | Frames | None = None

    def next_frame(self, now: float) -> bytes | Frames | None:
        """What to send now, if anything."""
        if self._held is not None:
            frame, self._held = self._held, None
            return frame
        return self.outbox.next_batch(self.credit, now) if self.ready else None

    def hold(self, frame: bytes | Frames) -> None:
        """The socket did not take it: it is the next one again."""
        self._held = frame

    @property
    def has_frame(self) -> bool:
        """Whether `next_frame` has something."""
        return self._held is not None or (self.ready and self.outbox.ready(self.credit))

    def begin(self, endpoint: str, epoch: int, hello: bytes, gives_up_at: float) -> None:
        """A fresh socket is dialled."""
        self.endpoint, self.epoch, self._held, self.gives_up_at = endpoint, epoch, hello, gives_up_at
        self.dialled, self.ready, self.accepted = True, False, False
        self._hello, self._dial_ends_at = hello, gives_up_at
        self.resolving, self.untried, self.refusal = False, [], None

    def next_address(self, now: float) -> str:
        """Return the endpoint at the next untried address, which gets its share of the remaining time."""
        self.gives_up_at = now + max((self._dial_ends_at - now) / len(self.untried), _ADDRESS_S_LEAST)
        self.host, self._held = self.untried.pop(0), self._hello
        return f"tcp://{self.host}:{self.endpoint.rpartition(':')[2]}"

    def on_welcome(self, granted: tuple[int, int]) -> None:
        """The node lets us in."""
        self.ready = True
        self.former = None
        self.credit = Credit(granted, self.epoch)

    def end(self) -> None:
        """The socket is gone."""
        self.dialled = self.ready = False
        self._held = None
        self.allowances.clear()


class Owner:
    """The receiver of connection events, such as `fdn.client.core.Core`."""

    def on_ready(self, channel: str, now: float) -> None:
        """A channel may be used."""

    def awaits_answers(self) -> bool:
        """Whether something that was sent is not answered yet."""
        return False

    def on_lost(self, error: Error, now: float) -> None:
        """The connection is gone, and with it whatever had been sent."""

    def on_envelope(self, channel: str, received: ReceivedEnvelope, now: float) -> None:
        """Something came in, after WELCOME."""


class ClientConnection:
    """The state machine that dials, greets and redials nodes.

    Args:
        addresses: The addresses to dial.
        cluster: The cluster's name.
        identity: Ours.
        timeout_s: For a handshake; one round shares it among its addresses.
        reconnect: Whether to go on when the node is lost.
        epoch: Where link epochs begin.
        owner: Receives the connection's events.
        emit: Takes the effects.

    Attributes:
        node: The node's identity, as it told it; empty before the first WELCOME.
        endpoint: Where it is.
        connected: How often a node has been connected to.
        received: The number of envelopes that have come in.
        failed_rounds: The number of rounds without an answer.
        other_cluster: The name to try if the first nodes refuse the cluster's name, or empty.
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
        owner: Owner,
        emit: Callable[[OpenSocket | Hang | Sweep | LogNotice], object],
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
        self.other_cluster = ""
        self._cluster = self._named = cluster
        self._refusals: list[Error] = []  # of the round before `other_cluster` was tried
        self._identity = identity
        self._reconnect = reconnect
        self._epoch = epoch
        self._owner = owner
        self._emit = emit
        self._untried: list[str] = []
        self._attempt_s = timeout_s
        self._failures: list[Error] = []
        self._denial: Error | None = None  # of the previous round; it explains a round that has no outcome yet
        self._channel_failure: Error | None = None  # outlives a reconnect to the same node
        self._resumes_at = 0.0
        self._ready_at = 0.0
        self._welcomed_at = ""  # endpoint of the last node that accepted this client
        self._leaves_at = 0.0
        self._why = ""
        self._sweeps = False

    # -- what users want

    @property
    def fails_fast(self) -> bool:
        """Return whether a round without an answer is reported."""
        return not self._reconnect or not self.connected

    def want(self, channel: str, now: float) -> ClientLink:
        """Begin to make this channel ready, if nothing has begun yet."""
        link = self.links[channel]
        if self.phase is Phase.IDLE:
            self._begin_round(now)
        elif self.phase is Phase.READY and not link.dialled:
            self._dial(link, self.node["endpoints"][channel], now, self.timeout_s)
        return link

    def failure(self) -> Error:
        """Why the last round failed; a new instance each time, for it is raised in many places."""
        if len(self._failures) <= 1:
            only = self._failures[0] if self._failures else self._denial or self._channel_failure or self._unanswered()
            return type(only)(only.message, hint=only.hint)
        kinds = {type(each) for each in self._failures}
        reasons = "; ".join(each.message for each in self._failures)  # each names its address
        causes = filter(None, (self._channel_failure, *self._failures))
        return (kinds.pop() if len(kinds) == 1 else Unreachable)(
            f"{len(self._failures)} nodes were tried: {reasons}", hint=_joined_hints(causes)
        )

    def hang_up(self) -> None:
        """Say goodbye and forget the node; `want` begins anew."""
        self._sweeps = False
        self._hang_all(_FAREWELL)
        self.phase = Phase.IDLE
        self.changed.fire()

    def move_on(self, why: str, now: float, is_warning: bool = False) -> None:
        """Say goodbye to the node, and find another. Requests in flight fail."""
        self._sweeps = False
        self._hang_all(_MOVED)
        self._lose(why, now, is_warning)

    def make_scout(self, owner: Owner) -> "ClientConnection":
        """Return a second connection for `visit`. It has one socket, named `SCOUT`, and logs nothing."""

        def emit(effect: OpenSocket | Hang | Sweep | LogNotice) -> None:
            if isinstance(effect, OpenSocket | Hang):
                self._emit(effect._replace(channel=SCOUT))

        return ClientConnection(
            self.addresses,
            cluster=self._cluster,
            identity=self._identity,
            timeout_s=self.timeout_s,
            reconnect=False,
            epoch=self._epoch,
            owner=owner,
            emit=emit,
        )

    def visit(self, endpoint: str, home: "ClientConnection", timeout_s: float, now: float) -> None:
        """Hang up, and dial one node of the cluster that `home` is connected to."""
        self.hang_up()
        self.addresses, self._cluster, self.timeout_s = SeedAddresses([endpoint], float), home._cluster, timeout_s
        self._begin_round(now)

    # -- what the sockets tell

    def on_frame(self, channel: str, frame: bytes, now: float, attachments: Sequence[bytes] = ()) -> None:
        """A message came in."""
        link = self.links[channel]
        envelopes = decode(frame, attachments)
        if attachments and envelopes and envelopes[0].kind == Kind.CHUNK:
            envelopes = reassembled(envelopes, attachments)
        self.received += len(envelopes)
        for received in envelopes:
            if not link.dialled:
                return  # an earlier envelope has ended it
            if not link.ready:
                self._on_greeting(link, received, now)
            elif received.kind == Kind.BYE:
                self._on_bye(link, received.body, now)
            elif received.kind == Kind.CREDIT and not received.to:
                link.credit.on_credit(received.body)
            elif received.kind == Kind.CREDIT and received.to == BULK:
                self._on_bulk_credit(link, received, now)
            elif received.kind == Kind.CORE and received.to == _ALLOWANCES:
                link.allowances.on_notice(received.body, now)
            else:
                self._owner.on_envelope(channel, received, now)

    def on_lost(self, channel: str, now: float, error: Error | None = None) -> None:
        """The socket's connection was refused, or has ended; `error` knows better why it never was one."""
        link = self.links[channel]
        if link.ready:
            self._leave(f"the connection to {self.endpoint} was lost", now)
        elif link.dialled:
            if error is not None:
                self._refused(link, error, now)
            else:
                self._attempt_failed(link, _silence(link.endpoint, ": the connection was refused"), now)

    def on_swept(self, now: float) -> None:
        """All that had come is in: now the connection is lost."""
        if self._sweeps:
            self._sweeps = False
            self._lose(self._why, now)

    def on_resolved(self, channel: str, hosts: Sequence[str], now: float) -> None:
        """Dial the addresses of a host name in turn. A further channel begins where coordination is connected."""
        link, last = self.links[channel], self.links["coordination"].host
        link.resolving = False
        link.untried = sorted(hosts, key=lambda host: (host == last) == (channel == "coordination"))
        self._emit(OpenSocket(channel, link.next_address(now)))

    def on_unresolved(self, channel: str, reason: str, now: float) -> None:
        """The host name has no address."""
        link = self.links[channel]
        self._attempt_failed(link, _unresolved(link.endpoint, reason), now)

    def on_undialled(self, channel: str, reason: str, now: float) -> None:
        """Handle an invalid address."""
        link = self.links[channel]
        error = ConfigError(f"{link.endpoint!r} cannot be dialled: {reason}", hint="expected tcp://HOST:PORT")
        self._attempt_failed(link, error, now)

    # -- time

    def tick(self, now: float) -> None:
        """Give up on an address that does not answer, and end pauses."""
        if self.phase is _WAITING and now >= self._resumes_at:
            self._begin_round(now)
        if self.phase is _LEAVING and now >= self._leaves_at and not self._sweeps:
            self._sweeps = True
            self._emit(Sweep())
        for link in self.links.values():
            if link.dialled and not link.ready and now >= link.gives_up_at:
                self._attempt_failed(link, _timed_out(link), now)

    def next_deadline(self) -> float | None:
        """When `tick` has something to do."""
        if self.phase is _WAITING:
            return self._resumes_at
        if self.phase is _LEAVING:
            return self._leaves_at
        times = [link.gives_up_at for link in self.links.values() if link.dialled and not link.ready]
        return min(times) if times else None

    # -- rounds

    def _begin_round(self, now: float) -> None:
        self._denial = next((each for each in self._failures if isinstance(each, Denied)), None)
        self.phase = Phase.DIALLING
        self._untried = self.addresses.round()
        self._failures = []
        # One that is silent must leave time for those behind it.
        least_s = min(self.timeout_s, _ATTEMPT_S_LEAST)
        self._attempt_s = max(self.timeout_s / max(1, len(self._untried)), least_s)
        if len(self._untried) > 1:
            self._attempt_s = min(self._attempt_s, ATTEMPT_S_MAX)
        self._try_next(now)

    def _try_next(self, now: float) -> None:
        if self._untried:
            self.endpoint = self._untried.pop(0)
            self._dial(self.links["coordination"], self.endpoint, now, self._attempt_s)
        elif not self.other_cluster:
            self._round_failed(now)
        elif self._cluster == self._named and any(isinstance(each, ConfigError) for each in self._failures):
            self._cluster, self._refusals = self.other_cluster, self._failures
            self._begin_round(now)
        else:
            if self._cluster != self._named:
                self._cluster, self._failures = self._named, self._refusals
            self._round_failed(now)

    def _round_failed(self, now: float) -> None:
        self.failed_rounds += 1
        if self.fails_fast:
            self.phase = Phase.IDLE
        else:
            self._pause(now)
        self.changed.fire()

    def _pause(self, now: float) -> None:
        self.phase = Phase.WAITING
        self._resumes_at = now + self.addresses.pause_s()

    def _dial(self, link: ClientLink, endpoint: str, now: float, seconds: float) -> None:
        self._epoch += 1
        hello = {
            "versions": _VERSIONS,
            "cluster": self._cluster,
            "identity": self._identity,
            "channel": link.name,
            "epoch": self._epoch,
            "role": "client",
            "features": [FEATURE, CHUNKS, DTYPES, "handled", "begun", "marks", _FLOWS, _RUNS["events"], _HEADER_RUNS],
        }
        if link.former is not None:
            hello["former"] = link.former
        frame = batch([envelope(Kind.HELLO, "", 0, 0, None, encode(hello))])
        link.begin(endpoint, self._epoch, frame, now + seconds)
        self._emit(OpenSocket(link.name, endpoint))

    def _refused(self, link: ClientLink, error: Error, now: float) -> None:
        """Handle a node's refusal. Callers that wait for the connection get it as an exception."""
        self._emit(LogNotice(error.message, is_warning=False))
        link.refusal = error
        self._attempt_failed(link, error, now)

    def _attempt_failed(self, link: ClientLink, error: Error, now: float) -> None:
        if link.untried:
            self._emit(Hang(link.name, None))
            self._emit(OpenSocket(link.name, link.next_address(now)))
            return
        error = self._explained(link, link.refusal or error)
        self._channel_failure = None if link.name == "coordination" else error
        self._failures.append(error)
        if link.name == "coordination":
            link.end()
            self._emit(Hang(link.name, None))
            self._try_next(now)
        else:
            self._give_up(error, now)
            self._round_failed(now)

    def _unanswered(self) -> Error:
        """Describe the dial that is still under way."""
        link = next((link for link in self.links.values() if link.dialled and not link.ready), None)
        return _silence(self.endpoint) if link is None else self._explained(link, _timed_out(link))

    def _explained(self, link: ClientLink, error: Error) -> Error:
        if not isinstance(error, Unreachable) or error.hint == _STALL_HINT or self.addresses.is_seed(link.endpoint):
            return error
        return _advertised(
            error, self._welcomed_at, "a member" if link.name == "coordination" else f"its {link.name} channel"
        )

    # -- the handshake

    def _on_greeting(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        where, body = link.endpoint, received.body if isinstance(received.body, dict) else {}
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
        elif link.name != "coordination" and (_identity(body) or self.node).get("node") != self.node.get("node"):
            self._attempt_failed(link, Unreachable(f"another node answers at {where}"), now)
        elif link.name != "coordination":
            self._channel_failure = None
            link.matches = isinstance(features := body.get("features"), list) and "match" in features
            link.has_streams = isinstance(features, list) and "streams" in features
            link.outbox.takes_runs = isinstance(features, list) and _RUNS[link.name] in features
            link.outbox.takes_header_runs = isinstance(features, list) and _HEADER_RUNS in features
            link.has_flows = isinstance(features, list) and _FLOWS in features
            link.ends_subscriptions = isinstance(features, list) and "subscription_end" in features
            link.on_welcome(pair_of(body.get("credit")) or (0, 0))
            self._fail_unsent(link, link.outbox.on_welcome(body), now)
            self._announce(link, now)
        elif (identity := _identity(body)) is None:
            error = Unreachable(f"{where} sent a WELCOME without its endpoints", hint="is it an fdn node's base port?")
            self._attempt_failed(link, error, now)
        else:
            self.node = identity
            self.phase = Phase.READY
            self.connected += 1
            if self.other_cluster and self._cluster != self._named:
                text = f"{where} belongs to cluster {self._cluster!r}, so FDN_CLUSTER={self._named} is ignored"
                self._emit(LogNotice(f"{text}; pass cluster= to accept only one name", is_warning=True))
            self.other_cluster = ""
            self._denial = None
            self._ready_at, self._welcomed_at = now, where
            self._failures = []
            link.on_welcome(pair_of(body.get("credit")) or (0, 0))
            self.addresses.on_connected()
            if self.connected > 1:
                self._emit(LogNotice(f"connected to {where}", is_warning=False))
            self._announce(link, now)

    def _announce(self, link: ClientLink, now: float) -> None:
        self._owner.on_ready(link.name, now)
        self.changed.fire()

    # -- large messages

    def _on_bulk_credit(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        match received.body:
            case [link.epoch, said]:
                self._fail_unsent(link, link.outbox.on_bulk_credit(received.id, said), now)

    def _fail_unsent(self, link: ClientLink, refused: Iterable[tuple[QueuedEnvelope, Error]], now: float) -> None:
        """Tell both ends of each large message that the node does not take, as if the other end had said so."""
        for message, error in refused:
            is_answer = message.kind == Kind.REPLY or (message.kind == Kind.ITEM and not message.to)
            body = to_wire(may_have_run(error) if is_answer or message.kind == Kind.ITEM else error)
            if is_answer:
                link.outbox.put(QueuedEnvelope(Kind.ERROR, "", message.number, encode(body)))
            elif message.kind == Kind.ITEM:
                link.outbox.put(QueuedEnvelope(Kind.CANCEL, "", message.number))
            kind = Kind.CANCEL if is_answer else Kind.ERROR
            self._owner.on_envelope(link.name, ReceivedEnvelope(kind, "", message.number, 0, {}, body, 0), now)

    # -- the loss

    def _on_bye(self, link: ClientLink, body: Any, now: float) -> None:
        reason = str(body.get("reason", ""))[:300] if isinstance(body, dict) else ""
        if reason and body.get("code") == "denied":
            reason = f"the key is revoked or has expired ({reason})"
        what = "is stopping" if reason in ("", "stopping") else f"ended the session: {reason}"
        waits = link.name != "data" and self.links["data"].ready and self._owner.awaits_answers()
        self._leave(f"the node at {self.endpoint} {what}", now + _GOODBYE_S if waits else now)

    def _leave(self, why: str, at: float) -> None:
        if self.phase is Phase.LEAVING:
            self._leaves_at = min(self._leaves_at, at)
        else:
            self.phase, self._leaves_at, self._why = Phase.LEAVING, at, why

    def _lose(self, why: str, now: float, is_warning: bool = True) -> None:
        error = Unreachable(why, hint="requests in flight may or may not have run")
        self._failures = [error]
        self._give_up(error, now)
        if not self._reconnect:
            self.phase = Phase.IDLE
        elif now - self._ready_at < _LASTING_S:
            self._pause(now)
        else:
            self._begin_round(now)
        if self._reconnect:
            self._emit(LogNotice(f"{why}; trying {len(self.addresses.round())} addresses", is_warning))
        self.changed.fire()

    def _give_up(self, error: Error, now: float) -> None:
        """Leave this node."""
        self.addresses.on_lost(self.endpoint)
        for link in self.links.values():
            if link.ready and link.has_flows and link.outbox.has_one_way:
                link.former = self.node["node"], link.epoch
        self._hang_all(None)
        self._owner.on_lost(error, now)

    def _hang_all(self, farewell: bytes | None) -> None:
        for link in self.links.values():
            if link.dialled:
                self._emit(Hang(link.name, farewell if link.ready else None))
                link.end()


def _joined_hints(failures: Iterable[Error]) -> str:
    """Return the distinct hints of several failed addresses. A specific hint replaces the hint for silence."""
    hints = dict.fromkeys(each.hint for each in failures if each.hint not in ("", _SILENCE_HINT))
    return "; ".join(hints) or "are they running, and the addresses right?"


def _advertised(error: Error, by: str, what: str) -> Unreachable:
    """Add to a failed dial that the node at `by` gave the address, for `what`."""
    return Unreachable(
        f"{error.message}; the node at {by} gave that address for {what}",
        hint="if that node runs behind forwarded ports or a firewall, open its four ports and "
        "set its `advertise` to a host that this machine reaches",
    )


def _timed_out(link: ClientLink) -> Unreachable:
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
    """The node's identity, if it tells where its channels are."""
    identity: Any = welcome.get("identity")
    match identity:
        case {"endpoints": {"coordination": str(), "data": str(), "events": str()}}:
            return dict(identity)
    return None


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
