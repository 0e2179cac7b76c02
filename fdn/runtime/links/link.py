"""A link: the outgoing connection to one peer on one channel, with its handshake and redials.

Parallel links to the same peer are *lanes*. Each attempt uses a new DEALER socket, and a new *link epoch*, which
identifies its messages and events. The link dials, sends HELLO, and lets messages pass only after the WELCOME. When the
connection ends, the link notifies its owner. A *kept* link then redials by itself, with capped and jittered exponential
backoff.

- The queue of an ended connection is dropped with it, so that no stale queue outlives a peer.
- Buffered envelopes survive `slow_dials_max` dials that end without a refusal. The peer may only be slow, and
  still wait for these replies.
- A link has one connection at a time, because the peer stops reading an older connection once a newer one is used.
- To change its route without loss, the link sends a second HELLO behind its last message. The WELCOME confirms that the
  peer has read everything, and only then does the link dial the new route.
"""

import asyncio
import collections
import enum
import logging
import random
import weakref
from collections.abc import Callable
from typing import Protocol

import msgspec

from fdn.errors import Unreachable
from fdn.runtime.links.greeter import HANDSHAKE_BYTES_MAX, Greeter
from fdn.scopes.background import cancel, settle
from fdn.settings import LinkSettings
from fdn.transports.channel import Channel
from fdn.transports.errors import TransportError
from fdn.transports.stall_aware_timeout import StallAwareTimeout
from fdn.transports.transport import Batch, Connection, ConnectionEvent, EventKind, Transport
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Bye, Refused, RefusedCode, Role, Welcome, common_version
from fdn.values.backoff import Backoff

__all__ = ("JOIN_STORM_TIMEOUT_FACTOR", "REPLY_ROUND_TRIPS", "ROUND_TRIP_S_MAX", "Link", "LinkOwner", "LinkState")

JOIN_STORM_TIMEOUT_FACTOR = 8  # a factor on `links.handshake_timeout_s`, for a peer that may be busy with a join storm
REPLY_ROUND_TRIPS = 4  # the shortest wait for a reply, which then still arrives after one lost packet
ROUND_TRIP_S_MAX = 1.0  # a longer round trip is a fault of the network, and stretches no time further
_HANDSHAKE_ROUND_TRIPS = 12  # twice the six of a handshake with keys
_SEED_ROUND_TRIPS = 32  # a seed's key is unknown, and each wrong key costs four
_log = logging.getLogger(__name__)
_welcome_decoder = msgspec.msgpack.Decoder(Welcome)
_refused_decoder = msgspec.msgpack.Decoder(Refused)
_encode = msgspec.msgpack.Encoder().encode
# of replies that wait for the link to open; equals the limit for a client that does not read
_PENDING_BYTES_MAX = 256 * 1024 * 1024
_BYE_LINGER_S = 0.25  # how long a closing socket may take to flush its queue and the BYE
_REROUTE_POLL_S = 0.02  # between two polls of the queue of a connection that is to be replaced
_STALLED_S = 1.0  # a connection in a TCP retransmission backoff this long is dropped instead of drained


class LinkState(enum.Enum):
    """The state of a link.

    A dial leads from `IDLE` or `WAITING` to `DIALING`, and the WELCOME from there to `OPEN`. A loss leads to `WAITING`
    if the link redials by itself, and otherwise to `IDLE`. `reroute` leads from `OPEN` through `DRAINING` to `DIALING`.
    `hang_up` leads to `IDLE`, and `close` from any state to `CLOSED`.
    """

    IDLE = "idle"  # no connection; the next use dials
    DIALING = "dialing"  # connecting, or waiting for WELCOME
    OPEN = "open"
    DRAINING = "draining"  # waiting for the peer to confirm the last message on the former route
    WAITING = "waiting"  # in backoff before the next attempt
    CLOSED = "closed"  # permanently


class LinkOwner(Protocol):
    """The receiver of a link's events. Its methods must not raise."""

    def on_link_open(self, link: "Link", welcome: Welcome) -> None: ...

    def on_link_refused(self, link: "Link", refused: Refused) -> None: ...

    def on_link_lost(self, link: "Link", event: ConnectionEvent, was_open: bool, dropped: int) -> None: ...

    def on_link_batch(self, link: "Link", batch: Batch) -> None:
        """Handle a batch that arrived on the open connection, and is not part of the handshake."""


class Link:
    """An outgoing link to one endpoint. All methods belong to the loop of the plane.

    Args:
        peer: The node id that is expected at the endpoint, or empty while unknown (a seed).
        kept: Whether the link redials by itself after a loss.
        lane: The link's number among the parallel links to this peer on this channel.
        compresses: Whether to compress the batches that shrink.

    Attributes:
        connection: The connection while the link is open, else None. The hot path sends on it directly.
        losses: The number of failed attempts and lost connections. After an increase, earlier messages may be lost.
        users: The objects that need the connection to stay open. While there are any, it is not closed as idle.
        lanes_admitted: The number of lanes that the peer's last WELCOME allowed.
        siblings: On lane 0, the links of the other lanes, in order.
        first: The link of lane 0 to this peer on this channel. None on lane 0.
        handshake_s: The seconds from the dial to the last WELCOME; 0 before the first.
        credit: The (messages, bytes) that the peer allows in flight; (0, 0) means no limit.
        retransmitted: The number of messages that were sent again. `CongestionController` reads and resets it.
        slow_dials_max: How many unanswered dials the buffered envelopes survive.
        slow_dials: How many they have survived so far.
        timeout_factor: Returns the factor by which a handshake may exceed `links.handshake_timeout_s`.
        is_relayed: Returns whether the link leads over relays.
        on_dial: Called at the start of each attempt.
        was_connected: Whether the newest attempt has reached a listener.
        last_loss: How the last attempt or connection has ended. None while the link is open, and after a REFUSED.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        channel: Channel,
        endpoint: str,
        peer: str,
        kept: bool,
        greeter: Greeter,
        owner: LinkOwner,
        settings: LinkSettings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        lane: int = 0,
        compresses: bool = False,
    ) -> None:
        self.channel = channel
        self.endpoint = endpoint
        self.peer = peer
        self.kept = kept
        self.lane = lane
        self._compresses = compresses
        self.lanes_admitted = 1
        self.siblings: tuple[Link, ...] = ()
        self.first: Link | None = None
        self.handshake_s = 0.0
        self.credit = (0, 0)
        self.retransmitted = 0
        self.slow_dials_max = 0
        self.slow_dials = 0
        self.timeout_factor: Callable[[], float] = lambda: 1
        # The default `bool`, called without an argument, returns False.
        self.is_relayed: Callable[[], bool] = bool
        self.on_dial: Callable[[], None] = lambda: None
        self.was_connected = False
        self._ended_silent = False  # whether the newest attempt has ended without a response of the peer's host
        # The start of the newest attempt, and the handshake timeout that it has been granted so far.
        self._dialled_at = self._timeout_s = 0.0
        self._key: bytes | None = None  # the peer's public key, from its WELCOME
        self.state = LinkState.IDLE
        self.connection: Connection | None = None
        self.opened_count = 0
        self.losses = 0
        self.users: weakref.WeakSet[object] = weakref.WeakSet()
        self.last_failure = ""
        self.last_loss: EventKind | None = None
        self._dialled: Connection | None = None  # the connection, in any state
        self._transport = transport
        self._greeter = greeter
        self._owner = owner
        self._settings = settings
        self._loop = loop
        self._rng = rng
        self._epoch = rng.getrandbits(32)
        self._attempts = 0  # failed attempts since the link was last open
        # set by `dial_until_open`: the link redials as if it were kept, until it has opened. `_is_second_try` marks the
        # one silent retry of a relayed dial; see `_lost`.
        self._retries_until_open = False
        self._is_second_try = False
        # by state: the next dial, the handshake timeout, or the next poll of `_drain`
        self._timer: asyncio.TimerHandle | StallAwareTimeout | None = None
        self._waiters: list[asyncio.Future[None]] = []
        # the envelopes of `send_exempt` that wait for the link to open
        self._pending: collections.deque[Envelope] = collections.deque()
        self._pending_bytes = 0
        # The time at which the backoff of an idle link ends; see `open`.
        self._not_before = 0.0

    @property
    def epoch(self) -> int:
        """The link epoch of the newest attempt, as sent in its HELLO."""
        return self._epoch

    @property
    def is_host_silent(self) -> bool:
        """See `Connection.is_host_silent`. Between two attempts, it describes the last one."""
        return self._ended_silent if self._dialled is None else self._dialled.is_host_silent

    @property
    def is_failing(self) -> bool:
        """Whether an attempt or a connection has failed since the link last opened."""
        return self._attempts > 0

    @property
    def round_trip_s(self) -> float:
        """See `Connection.round_trip_s`; at most `ROUND_TRIP_S_MAX`."""
        connection = self._dialled
        return 0.0 if connection is None else min(connection.round_trip_s, ROUND_TRIP_S_MAX)

    def open(self) -> None:
        """Dial if the link is idle. After a recent failure, the dial waits for the rest of the backoff."""
        if self.state is not LinkState.IDLE:
            return
        backoff_s = self._not_before - self._loop.time()
        if backoff_s > 0:
            self.state = LinkState.WAITING
            self._timer = self._loop.call_later(backoff_s, self._dial)
        else:
            self._dial()

    def dial_until_open(self) -> None:
        """Dial, and retry with the usual backoff until the link has opened once."""
        self._retries_until_open = self.connection is None
        self.open()

    def redial_now(self) -> None:
        """Skip the current backoff, because the peer is known to be alive."""
        if self.state is LinkState.WAITING:
            self._cancel_timer()
            self._attempts = 0
            self._dial()

    def redial_late(self) -> None:
        """Extend the current backoff to about `links.redial_max_s`. `redial_now` still ends it."""
        if self.state is LinkState.WAITING:
            self._cancel_timer()
            self._timer = self._loop.call_later(self._rng.uniform(0.75, 1.0) * self._settings.redial_max_s, self._dial)

    async def wait_open(self) -> Connection:
        """Dial if needed, and return the open connection.

        Raises:
            Unreachable: The current attempt failed, or the link was closed.
        """
        self.open()
        if self.connection is not None:
            return self.connection
        if self.state is LinkState.CLOSED:
            raise self._unreachable("the link is closed")
        waiter = self._loop.create_future()
        self._waiters.append(waiter)
        try:
            await waiter
        finally:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
        if self.state is LinkState.DRAINING:
            return await self.wait_open()
        if self.connection is None:  # the link opened and was lost again before this task resumed
            raise self._unreachable(self.last_failure)
        return self.connection

    def send_exempt(self, envelope: Envelope) -> bool:
        """Send an envelope that needs no credit, or buffer it until the link is open. Never waits.

        Returns:
            False if the envelope was dropped, which the caller counts. Either the link is closed, or its buffer holds
            `links.pending_messages_max` envelopes or too many bytes.
        """
        if self.connection is not None:
            self.connection.send_exempt(envelope)
            return True
        if (
            self.state is LinkState.CLOSED
            or len(self._pending) >= self._settings.pending_messages_max
            or self._pending_bytes >= _PENDING_BYTES_MAX
        ):
            return False
        self._pending.append(envelope)
        self._pending_bytes += 0 if envelope.body is None else len(envelope.body)
        self.open()
        return True

    @property
    def held(self) -> int:
        """The number of envelopes that wait for the link to open."""
        return len(self._pending)

    def replace(self, former: "Link") -> None:
        """Take over from a link that did not open: close it, and send its buffered envelopes."""
        held = list(former._pending)
        former.close()
        for envelope in held:
            self.send_exempt(envelope)

    def close(self, goodbye: str = "") -> None:
        """Close the link permanently. Idempotent.

        Args:
            goodbye: The reason to send in a BYE, after the queued messages. With an empty string, the queue is dropped
                at once.
        """
        if self.state is LinkState.CLOSED:
            return
        self.state = LinkState.CLOSED
        self._hang_up(goodbye)
        self._fail_waiters("the link is closed")

    def copy_lent(self) -> None:
        """See `Connection.copy_lent`. A connection that is being replaced may still have a queue."""
        if self._dialled is not None:
            self._dialled.copy_lent()

    def hang_up(self, goodbye: str) -> None:
        """Close the connection, and return to the idle state. The next use dials again."""
        self._hang_up(goodbye)
        if self.state is not LinkState.CLOSED:
            self.state = LinkState.IDLE

    def reroute(self, transport: Transport, *, at_once: bool = False) -> None:
        """Continue over another transport. Nothing is lost or reordered if the current connection still delivers.

        Args:
            at_once: If the queue is empty, even the messages of the current loop iteration take the new transport.
        """
        self._transport = transport
        self._attempts, self._not_before = 0, 0.0
        if self.state is LinkState.OPEN:
            self._cancel_timer()
            self._drain(was_empty=at_once)
        elif self.state in (LinkState.DIALING, LinkState.WAITING):
            self._hang_up("")
            self._dial()

    def reconnect(self, why: str) -> None:
        """Drop a connection that does not deliver, and dial at once. Senders that wait for the link keep waiting."""
        assert self._dialled is not None
        dropped = self._dialled.stats().queued_messages
        self.losses += 1
        self.last_failure = why
        self._hang_up("")
        self._dial()
        # True is `was_open`. The link is already `DIALING`, by which the owner tells this from an ordinary loss.
        self._owner.on_link_lost(self, ConnectionEvent(EventKind.CLOSED, self.endpoint, why), True, dropped)

    def recheck_key(self) -> None:
        """End the connection if the peer's key is not authorised any more. Call it when the keys change."""
        check_key = self._greeter.check_key
        if (
            check_key is not None
            and self.connection is not None
            and (why := check_key(self._key, self.peer, Role.NODE, ""))
        ):
            self._lost(EventKind.CLOSED, why)

    def _drain(self, was_empty: bool = False) -> None:
        """Keep using the connection until its queue is empty; then ask the peer to confirm that it has read all."""
        connection = self.connection
        assert connection is not None
        if connection.backoff_s >= _STALLED_S:
            self.reconnect("the former route delivers nothing")
        elif connection.backlog or connection.stats().queued_messages:
            self._timer = self._loop.call_later(_REROUTE_POLL_S, self._drain)
        elif not was_empty:  # let the senders that waited for queue capacity run first
            self._timer = self._loop.call_later(0, self._drain, True)
        else:
            self.state, self.connection = LinkState.DRAINING, None
            self._send_hello(connection)

    # -- one attempt

    def _dial(self) -> None:
        self._timer = None
        self.state = LinkState.DIALING
        self._epoch += 1
        self.was_connected = self._ended_silent = False
        self._dialled_at = self._loop.time()
        epoch = self._epoch
        try:
            self._dialled = self._transport.dial(
                self.channel,
                self.endpoint,
                lambda batch: self._on_batch(batch, epoch),
                lambda event: self._on_event(event, epoch),
                self.peer,
            )
        except TransportError as error:
            # A peer may claim an invalid endpoint. Fail asynchronously, so that the caller can first begin to wait for
            # the link.
            self._timer = self._loop.call_later(0, self._lost, EventKind.FAILED, str(error))
            return
        self._send_hello(self._dialled)
        self.on_dial()

    def _send_hello(self, connection: Connection) -> None:
        """Send HELLO, and start the handshake timeout."""
        epoch = self._epoch
        hello = self._greeter.hello(self.channel, epoch, self.lane)
        connection.send_exempt(Envelope(Kind.HELLO, body=msgspec.Raw(_encode(hello))))
        self._timeout_s = self._settings.handshake_timeout_s * self.timeout_factor()
        self._timer = StallAwareTimeout(self._loop, self._timeout_s, lambda: self._on_handshake_timeout(epoch))

    def _on_batch(self, batch: Batch, epoch: int) -> None:
        if epoch != self._epoch or self._dialled is None:
            return  # a late batch from an abandoned attempt
        first = batch.envelopes[0]
        if first.kind == Kind.WELCOME and self.state is LinkState.DIALING:
            self._on_welcome(first, batch.key)
        # The reply to our second HELLO: the peer has read everything on the former route.
        elif first.kind == Kind.WELCOME and self.state is LinkState.DRAINING:
            self._hang_up("rerouted")
            self._dial()
        elif first.kind == Kind.REFUSED and self.state is LinkState.DIALING:
            self._on_refused(first)
        elif first.kind == Kind.BYE:
            self._lost(EventKind.CLOSED, "the peer has ended our session")
        elif self.state is LinkState.OPEN:
            self._owner.on_link_batch(self, batch)

    def _on_welcome(self, envelope: Envelope, key: bytes | None) -> None:
        """Validate the WELCOME, open the link, send the buffered envelopes, and wake the waiting senders."""
        try:
            welcome = _welcome_decoder.decode(_bounded(envelope.body))
        except (ValueError, RecursionError) as error:
            return self._lost(EventKind.FAILED, f"WELCOME cannot be read: {error}")
        # `common_version` takes a range (lowest, highest), here of the one version that the peer has chosen.
        if welcome.epoch != self._epoch or common_version((welcome.version, welcome.version)) is None:
            return self._lost(
                EventKind.FAILED, f"WELCOME for epoch {welcome.epoch}, version {welcome.version} was not asked for"
            )
        if welcome.cluster != self._greeter.cluster:
            return self._refused(
                Refused(RefusedCode.WRONG_CLUSTER, f"{self.endpoint} belongs to cluster {welcome.cluster!r}")
            )
        if self.peer and welcome.identity.node != self.peer:
            # The address belongs to another node now, so the expected node does not listen there.
            return self._lost(EventKind.REFUSED, f"node {welcome.identity.node} answers there now")
        check_key, them = self._greeter.check_key, welcome.identity
        if check_key is not None and (why := check_key(key, them.node, Role.NODE, them.name)):
            return self._refused(Refused(RefusedCode.DENIED, why))
        if refusal := self._greeter.version_refusal(welcome):
            return self._refused(refusal)
        self._cancel_timer()
        connection, self._key = self._dialled, key
        assert connection is not None
        self.state, self.connection = LinkState.OPEN, connection
        self._attempts, self._retries_until_open, self._is_second_try = 0, False, False
        self.opened_count += 1
        self.last_loss = None
        if self.channel.carries_payloads:
            connection.use_payload_forms()
        if self._compresses:
            connection.compress()
        connection.grant_bulk(welcome.bulk)
        self.lanes_admitted = welcome.lanes
        self.handshake_s = self._loop.time() - self._dialled_at
        self.credit = welcome.credit
        connection.grant(*welcome.credit)
        while self._pending:
            connection.send_exempt(self._pending.popleft())
        self._pending_bytes = self.slow_dials = 0
        self._owner.on_link_open(self, welcome)
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            settle(waiter)
        return None

    def _on_refused(self, envelope: Envelope) -> None:
        try:
            refused = _refused_decoder.decode(_bounded(envelope.body))
        except (ValueError, RecursionError) as error:
            return self._lost(EventKind.FAILED, f"REFUSED cannot be read: {error}")
        return self._refused(refused)

    def _refused(self, refused: Refused) -> None:
        failure = f"refused: {refused.reason}"
        if refused.code == RefusedCode.DENIED and self.kept and failure != self.last_failure:
            _log.warning("no %s link to %s: %s", self.channel, self.peer or self.endpoint, refused.reason)
        self.last_loss = None
        self._end_attempt(failure)
        self._owner.on_link_refused(self, refused)

    def _on_event(self, event: ConnectionEvent, epoch: int) -> None:
        if epoch != self._epoch or self._dialled is None:
            return
        if event.kind is EventKind.CONNECTED:
            self.was_connected = True
        elif event.kind is EventKind.DENIED:
            self._refused(Refused(RefusedCode.DENIED, event.detail))
        else:
            self._lost(event.kind, event.detail)

    def _on_handshake_timeout(self, epoch: int) -> None:
        if epoch == self._epoch and self.state in (LinkState.DIALING, LinkState.DRAINING):
            self._timer = None
            limit_s = self.round_trip_s * (_HANDSHAKE_ROUND_TRIPS if self.peer else _SEED_ROUND_TRIPS)
            if self.was_connected:  # a join storm may have begun, and a second dial would add to it
                limit_s = max(limit_s, self._settings.handshake_timeout_s * self.timeout_factor())
            if (more_s := limit_s - self._timeout_s) > 0:
                self._timeout_s = limit_s
                self._timer = StallAwareTimeout(self._loop, more_s, lambda: self._on_handshake_timeout(epoch))
                return
            former = self._dialled if self.state is LinkState.DRAINING else None
            if former is not None and former.is_transmitting and former.backoff_s < _STALLED_S:
                # The second HELLO still waits behind earlier messages. The heartbeat ends a connection that stalls.
                self._timer = StallAwareTimeout(self._loop, self._timeout_s, lambda: self._on_handshake_timeout(epoch))
                return
            self._lost(EventKind.UNREACHABLE, f"no WELCOME within {self._timeout_s:g} s")

    def _lost(self, kind: EventKind, detail: str) -> None:
        """Handle the end of a connection or attempt: retry at once in two special cases, or report the loss."""
        if self.state is LinkState.DRAINING:
            self.reconnect(f"the former route did not confirm its last messages: {detail}")
            return
        if (
            kind is EventKind.CLOSED
            and self.state is LinkState.DIALING
            and self.is_relayed()
            and not self._is_second_try
        ):
            # Nothing was sent yet, and a relay's refusal causes a new route. So the senders keep waiting for one more
            # attempt.
            self._hang_up("")
            self.state, self._is_second_try = LinkState.WAITING, True
            self._timer = self._loop.call_later(self._settings.redial_min_s, self._dial)
            return
        was_open = self.state is LinkState.OPEN
        self.last_loss = kind
        # A cut ends an open connection by a heartbeat timeout. The redial shows at once if the cause was another.
        self._ended_silent = was_open or (kind is EventKind.UNREACHABLE and self.is_host_silent)
        is_peer_slow = not was_open and kind is not EventKind.REFUSED
        keeps_pending = is_peer_slow and bool(self._pending) and self.slow_dials < self.slow_dials_max
        dropped = self._end_attempt(f"{kind.value}{': ' if detail else ''}{detail}", keeps_pending=keeps_pending)
        self._owner.on_link_lost(self, ConnectionEvent(kind, self.endpoint, detail), was_open, dropped)

    def _end_attempt(self, failure: str, *, keeps_pending: bool = False) -> int:
        """Close the connection, fail the waiters, and begin the backoff. Return how many messages were dropped."""
        dropped, self.slow_dials = 0, self.slow_dials + 1 if keeps_pending else 0
        if not keeps_pending:
            dropped, self._pending_bytes = len(self._pending), 0
            self._pending.clear()
        self.losses += 1
        self.last_failure = failure
        if self.state is LinkState.OPEN and self._dialled is not None:
            stats = self._dialled.stats()  # the connection has ended, or is about to
            dropped += stats.dropped + stats.queued_messages
        self._hang_up("")
        self._attempts += 1
        self._is_second_try = False
        backoff = Backoff(self._settings.redial_min_s, self._settings.redial_max_s, jitter=0.5)
        backoff_s = backoff.delay_s(self._attempts, self._rng.random())
        if self.kept or self._retries_until_open or keeps_pending:
            self.state = LinkState.WAITING
            self._timer = self._loop.call_later(backoff_s, self._dial)
        else:
            self.state = LinkState.IDLE
            # The link stays idle, but its next dial still waits for this backoff.
            self._not_before = self._loop.time() + backoff_s
        self._fail_waiters(failure)
        return dropped

    def _hang_up(self, goodbye: str) -> None:
        """Close the connection, with a BYE unless `goodbye` is empty. Unlike `hang_up`, leave `state` to the caller."""
        self._cancel_timer()
        connection, self._dialled, self.connection = self._dialled, None, None
        if connection is None:
            return
        if goodbye:
            connection.send_exempt(Envelope(Kind.BYE, body=msgspec.Raw(_encode(Bye(goodbye)))))
        connection.close(_BYE_LINGER_S if goodbye else 0.0)

    def _cancel_timer(self) -> None:
        cancel(self._timer)
        self._timer = None

    def _fail_waiters(self, failure: str) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            settle(waiter, self._unreachable(failure))

    def _unreachable(self, failure: str) -> Unreachable:
        who = self.peer or self.endpoint
        return Unreachable(
            f"{who} cannot be reached on the {self.channel} channel at {self.endpoint}: {failure}",
            hint="check that the node runs and that the address is right; `fdn members` shows what the cluster sees",
        )


def _bounded(body: msgspec.Raw) -> msgspec.Raw:
    """Return the body unchanged. Raise ValueError if it exceeds the size limit of a handshake."""
    if memoryview(body).nbytes > HANDSHAKE_BYTES_MAX:
        raise ValueError(f"it exceeds {HANDSHAKE_BYTES_MAX} bytes")
    return body
