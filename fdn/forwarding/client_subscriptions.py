"""Client subscriptions: the node subscribes on behalf of each client, and forwards the events to it.

Flow control has two stages. Each subscription has a window of bytes at the client (`ClientWindow`), and further events
wait in a queue on the node (`ClientEventQueue`). The next forwarded event carries the number of dropped events.

A burst of large events fills both stages before any client could handle it. At-most-once publishers therefore wait for
a limited grace period.

`_forward` sends in two ways:

- Events with only headers and a trace leave as a *run*, in one RUN envelope if the client has that feature. A run
  passes the queue (`pass_on`) unless an earlier event waits, or a drop is unreported. Queued events form runs too.
- Any other event has its own EVENT envelope. Only this form carries a receipt number, a series or a count of drops.

Each way must report its bytes and events to `window.on_sent`.
"""

import asyncio
import collections
import functools
import itertools
import weakref
from collections.abc import Callable, Iterator
from typing import Annotated, Any, Final

import blake3
import msgspec

from fdn.errors import BadRequest, Error, Overloaded, Unreachable, to_wire
from fdn.events.delivery.wire_format import HANDLED, read_message_id, read_term
from fdn.events.event_runs import CLIENT_RUN_BYTES_MAX, SharedRun, fits_run
from fdn.events.pubsub import Events
from fdn.events.queue import UNKNOWN, Gap, OverflowPolicy, QueuedEvent, UnlimitedTicket, sum_missed
from fdn.events.subscriptions import Subscription, meta_to_forward
from fdn.forwarding.client_census import ClientReceiver
from fdn.forwarding.client_probe import ClientProbe
from fdn.forwarding.client_queue import ClientEventQueue
from fdn.forwarding.client_receipts import ClientReceipts, PlainReceipts
from fdn.forwarding.client_window import ClientWindow
from fdn.forwarding.unconfirmed_events import LostSubscriptions, SentEvents, UnconfirmedEvents
from fdn.handlers.holdup_watch import Bottleneck, WatchedReceiver
from fdn.messages.conflation import LATEST
from fdn.messages.holdups import MARKS, Holdup
from fdn.messages.offers import Subscriber
from fdn.messages.payloads import encode
from fdn.receiving.delivery import current_runner
from fdn.runtime.data.data_plane import Origin, Ticket
from fdn.runtime.data.outlets import needs_dtypes
from fdn.runtime.data.send_options import key_of
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, cancel_all, done_within, start_task
from fdn.settings import Settings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import EVENT_RUNS, MIXED_RUNS
from fdn.values.dtypes import FEATURE as DTYPES
from fdn.values.transit_time import CLOCK, clock_ms

__all__ = ("ClientSubscriptions", "SubscribeBody")

_LOST_WINDOWS: Final = 4  # the bytes that a node keeps for all lost connections together, in client windows
_RUN: Final = int(Kind.RUN)  # looking up an enum member costs as much as making an envelope
_EVENT: Final = int(Kind.EVENT)
_HEADS: Final = int(MetaKey.HEADS)
_ORIGIN: Final = int(MetaKey.ORIGIN)
_STAMP: Final = int(MetaKey.STAMP)
_NUMBER: Final = int(MetaKey.NUMBER)
_ID_BYTES: Final = 6  # of a `Subscriber.id`, which every member of the cluster gets
_LATEST_WINDOW_BYTES: Final = 256 * 1024  # small, because no event can be replaced on its way to a blocked client
_STALL_GRACE_S: Final = 2.0  # how long publishers wait for a client that takes no event
_BURST_GRACE_S: Final = 30.0  # how long publishers wait for a client that takes events but does not catch up
_BACKLOGS_S: Final = 1.0  # how long a drain waits to send the backlogs of clients without `handover`
_POLL_S: Final = 0.005
_Deliver = Callable[[QueuedEvent, Ticket], None]
_raw = msgspec.msgpack.Decoder(msgspec.Raw)


class SubscribeBody(msgspec.Struct, frozen=True):
    """The body of a client's SUBSCRIBE.

    Attributes:
        queue: The queue group, or empty.
        timeout_ms: How long the reply may wait for members to confirm. None means `events.subscribe_timeout_s`.
        moved: Whether the client still has this subscription at a draining node.
        resumed: Whether the client has had this subscription on an earlier connection.
        policy: What a full queue does. With None, publishers wait only for a queue group, or for at-least-once events.
        queue_max: The number of events at which the queue is full, or None.
        latest: Whether a newer at-most-once event replaces the waiting event of its subject.
        former: The node id and the epoch of a lost connection that had this subscription, or None.
        received: The number of events that the client has got for this subscription on that connection, or None.
    """

    queue: str = ""
    timeout_ms: int | None = None
    moved: bool = False
    resumed: bool = False
    policy: OverflowPolicy | None = None
    queue_max: Annotated[int, msgspec.Meta(ge=1)] | None = None
    latest: bool = False
    former: tuple[str, int] | None = None
    received: int | None = None


_subscribe_decoder = msgspec.msgpack.Decoder(SubscribeBody | None)


class _SlowClientGrace:
    """The grace period of a slow client: at-most-once publishers wait for its full queue.

    The period ends after `_STALL_GRACE_S` without progress, or after `_BURST_GRACE_S` of lagging. It is available again
    once the client has emptied the queue.
    """

    def __init__(self, queue: ClientEventQueue, window: ClientWindow, loop: asyncio.AbstractEventLoop) -> None:
        self._queue = queue
        self._window = window
        self._loop = loop
        # Set when the client reports that it has taken events from its window.
        self._taken = asyncio.Event()
        # The loop times at which the lagging began, and at which the current wait without progress began (0.0 for
        # none).
        self._behind_since = self._blocked_since = 0.0
        self.is_lagging = False  # true from the first blocked send until the client has caught up
        window.on_taken = self._taken.set

    def on_blocked(self) -> None:
        """Note that the next event cannot be sent to the client, and end the grace period if it has run out."""
        now = self._loop.time()
        if not self.is_lagging:
            self.is_lagging = True
            self._behind_since = now
        self._blocked_since = self._blocked_since or now
        if now >= self._blocked_since + _STALL_GRACE_S or now >= self._behind_since + _BURST_GRACE_S:
            self._queue.end_grace()

    async def wait_open(self) -> None:
        """Wait until the client's window has space for another event."""
        self._blocked_since = 0.0
        while self._window.is_closed:
            self.on_blocked()
            self._taken.clear()
            await done_within(_STALL_GRACE_S if self._queue.is_in_grace else None, self._taken.wait())
            if self._taken.is_set():
                self._blocked_since = 0.0
            else:
                self._queue.end_grace()
        if not self._queue.count:
            self.is_lagging = False
            self._queue.is_in_grace = self._queue.has_grace


class ClientSubscriptions:
    """The subscriptions of all clients of one node."""

    def __init__(
        self, events: Events, probe: ClientProbe, node: str, settings: Settings, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._events = events
        self._probe = probe
        self._settings = settings
        self._node = node
        self._loop = loop
        self._per_session_max = settings.events.client_subscriptions_max
        # The limit for all sessions of one key, so that a client with many connections cannot starve others.
        self._per_owner_max = max(1, settings.events.subscriptions_max // 2)
        # The key of a subscription is its session and the id of its SUBSCRIBE, which the methods call `number`.
        self._receipts: dict[tuple[Session, int], ClientReceipts] = {}
        self._forwarding: dict[tuple[Session, int], asyncio.Task[None]] = {}
        self._subscriptions: dict[tuple[Session, int], Subscription[Any]] = {}  # same keys as `_forwarding`
        self._windows: dict[tuple[Session, int], ClientWindow] = {}  # same keys as `_forwarding`
        self._queues: dict[tuple[Session, int], ClientEventQueue] = {}  # same keys as `_forwarding`
        self._unconfirmed: dict[tuple[Session, int], UnconfirmedEvents] = {}  # only outside queue groups
        self._plain_receipts: dict[tuple[Session, int], PlainReceipts] = {}  # of those that follow their client
        self._numbers: dict[Session, dict[int, None]] = {}  # the keys of `_forwarding`, by session
        self._sessions: dict[tuple[str, int], Session] = {}  # those of `_numbers`, by the client's id and the epoch
        self._owned: collections.Counter[bytes | str] = collections.Counter()  # subscriptions by `Session.owner`
        lost_bytes_max = _LOST_WINDOWS * settings.data.client_window_bytes
        self._lost = LostSubscriptions(settings.delivery.member_wait_s, lost_bytes_max, loop)
        self._window_bytes = settings.data.client_window_bytes
        self._drain_timeout_s = settings.drain_timeout_s
        self._draining: set[tuple[Session, int]] = set()
        self._drops = events.recorder.drops
        self._tasks = TaskSet()
        # Takes the new session, the subscription's id, and the `former` of its SUBSCRIBE.
        self.on_resubscribed: Callable[[Session, int, str, int], None] = lambda session, number, node, epoch: None

    async def close(self) -> None:
        for key in self._forwarding:
            self._announce_lost(key)
        self._unconfirmed.clear()
        self._lost.close()
        await cancel_all(*self._tasks)

    def interests(self) -> set[tuple[str, str]]:
        """Return the patterns and queue groups that the clients have subscribed to."""
        return {(it.pattern, it.queue) for it in self._subscriptions.values()}

    def receivers(self) -> Iterator[ClientReceiver]:
        """Yield each subscription, with the events that wait at this node, and those that this node has dropped."""
        for key, it in self._subscriptions.items():
            yield ClientReceiver(*key, it.pattern, it.queue, backlog=it.pending, dropped=self._queues[key].dropped)

    def moving_interests(self) -> set[tuple[str, str]]:
        """Return the interests of the clients that can move to another node without a gap."""
        subscriptions = (it for key, it in self._subscriptions.items() if key[0].has_handover)
        return {(it.pattern, it.queue) for it in subscriptions}

    def counts(self) -> Iterator[tuple[Session, int]]:
        return ((session, len(numbers)) for session, numbers in self._numbers.items())

    def windows(self) -> Iterator[tuple[Session, ClientWindow]]:
        return ((session, window) for (session, _), window in self._windows.items())

    def drain_all(self) -> None:
        """Drain the subscriptions of the clients with `handover`, because this node stops."""
        for key in self._forwarding:
            if key[0].has_handover:
                if key not in self._draining:  # the client has no next node yet
                    self._announce_lost(key)
                self._drain(key)

    async def send_backlogs(self) -> None:
        """Send their backlogs to the clients without `handover`, which leave at the drain notice and read no further.

        The at-least-once events of a group stay here, because another member gets them.
        """
        keys = [key for key in self._forwarding if not key[0].has_handover and key not in self._receipts]
        backlogs = [(self._windows[key], self._queues[key]) for key in keys]
        for window, _ in backlogs:
            window.end_count()
        ends_at = self._loop.time() + _BACKLOGS_S
        while any(queue.count and not window.is_closed for window, queue in backlogs):
            if self._loop.time() >= ends_at:
                return
            await asyncio.sleep(_POLL_S)

    def on_subscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client's SUBSCRIBE: check the limits, add the subscription, and start forwarding."""
        if not isinstance(origin, Session) or not origin.is_client:
            return
        key = (origin, envelope.id)
        if key in self._forwarding:
            self._fail(origin, envelope.id, BadRequest(f"subscription {envelope.id} exists", hint="choose another id"))
            return
        try:
            request = _subscribe_decoder.decode(envelope.body) or SubscribeBody()
            is_moving = request.moved or request.resumed or request.former is not None
            self._check_limits(origin, is_moving)
            # Only such a client repeats its subscriptions, confirms their events, and recognises a second copy.
            follows = not request.queue and origin.has_handover and MARKS in origin.hello.features
            # There is no handler (None): `_forward` iterates over the subscription, and the payloads stay encoded.
            subscription = self._events.add(
                envelope.to,
                None,
                queue=request.queue,
                policy=OverflowPolicy.DROP_OLDEST,
                queue_max=None,
                concurrency=1,
                latest=request.latest,
                decoder=_raw,
                subscriber=_subscriber_of(origin, envelope.id, request) if follows or request.queue else None,
                is_moving=is_moving,
            )
        except Error as error:
            self._fail(origin, envelope.id, error)
            return
        except (ValueError, RecursionError) as error:
            self._fail(origin, envelope.id, BadRequest(f"SUBSCRIBE cannot be read: {error}"))
            return
        subscription._is_for_client = subscription._warns_of_discards = True
        subscription._has_long_drain = origin.has_handover  # any other client gives up after a few seconds
        timeout_s = None if request.timeout_ms is None else max(0.0, request.timeout_ms / 1000)
        window_bytes = min(self._window_bytes, _LATEST_WINDOW_BYTES) if request.latest else self._window_bytes
        window = self._windows[key] = ClientWindow(origin, envelope.id, window_bytes, self._loop)
        on_dropped = functools.partial(self._drops.report, "event", subscription.pattern, "a client reads too slowly")
        queue = self._queues[key] = ClientEventQueue(
            window,
            self._settings,
            on_dropped,
            is_latest=request.latest,
            policy=request.policy,
            events_max=request.queue_max,
        )
        waits = bool(request.queue) if request.policy is None else request.policy is OverflowPolicy.WAIT
        window.is_paced = waits and window.has_marks and not request.latest
        if request.queue_max is not None and not queue.sheds:
            window.limit_count(request.queue_max)
        if follows:
            self._plain_receipts[key] = PlainReceipts(window, self._loop)
        if request.queue:
            window.on_stuck = lambda: self._events.set_blocked(
                subscription,
                is_blocked=window.is_silent or window.is_stuck or (window.is_paced and queue.full and not queue.waits),
            )
        subscription._on_gap = self._windows[key].report_gap
        subscription._use_queue(self._queues[key])
        deliver = None
        if request.moved and not request.queue:  # events may arrive before the first step of `_serve`
            deliver, subscription.deliver = subscription.deliver, functools.partial(_skip, subscription.deliver)
        elif follows and is_moving:
            self._hold_newer(subscription)
        task = self._start(self._serve(origin, envelope.id, subscription, timeout_s, deliver))
        self._forwarding[key], self._subscriptions[key] = task, subscription
        self._numbers.setdefault(origin, {})[envelope.id] = None
        self._sessions[origin.peer, origin.hello.epoch] = origin
        self._owned[origin.owner] += 1
        task.add_done_callback(lambda _: self._forget(key, subscription))
        if request.former is not None:
            self.on_resubscribed(origin, envelope.id, *request.former)
        if not request.queue and self._windows[key].has_marks:
            self._unconfirmed[key] = self._resume(origin, envelope, request)
            self._windows[key].on_arrived = self._unconfirmed[key].confirm

    def _check_limits(self, session: Session, is_moving: bool) -> None:
        """Raise `Overloaded` unless a client may add a subscription. A moving one has twice the limit of its key."""
        if self._owned[session.owner] >= self._per_owner_max * (2 if is_moving else 1):
            raise Overloaded(
                f"clients of one key have {self._per_owner_max} subscriptions, half of `events.subscriptions_max`",
                hint="subscribe to fewer, wider patterns, or at another node",
            )
        if len(self._numbers.get(session, ())) >= self._per_session_max:
            raise Overloaded(
                f"this client has {self._per_session_max} subscriptions (events.client_subscriptions_max)",
                hint="subscribe to fewer, wider patterns",
            )

    def _hold_newer(self, subscription: Subscription[Any]) -> None:
        """Hold a resumed subscription's events back until their publishers have sent the older ones again.

        A publisher that has yet to learn of the move sends this node its newer events for other subscribers.
        """
        deliver, held = subscription.deliver, list[QueuedEvent]()
        is_over = False

        def hold(delivery: QueuedEvent, ticket: Ticket) -> None:
            meta = delivery.envelope.meta or {}
            if is_over or MetaKey.SUBSCRIBERS in meta or not (held or _NUMBER in meta):
                deliver(delivery, ticket)
                return
            held.append(delivery)
            if len(held) >= self._settings.events.queue_max:
                release()

        def release() -> None:
            nonlocal is_over
            is_over = True
            if subscription.deliver is hold:
                subscription.deliver = deliver
            for delivery in held:
                if subscription.closed:
                    delivery.give_back()
                else:
                    deliver(delivery, UnlimitedTicket())
            held.clear()

        async def wait() -> None:
            try:
                await self._events.flush_members(subscription.pattern, self._settings.events.subscribe_timeout_s)
            finally:
                release()

        subscription.deliver = hold
        self._start(wait())

    def _resume(self, session: Session, envelope: Envelope, request: SubscribeBody) -> UnconfirmedEvents:
        """Return the events that a repeated subscription has missed on its lost connection to this node."""
        if request.former is None or request.former[0] != self._node or request.received is None:
            return UnconfirmedEvents()
        return self._lost.resume((session.peer, request.former[1], envelope.id), envelope.to, request.received)

    def end_lost(self, client: str, epoch: int, number: int) -> None:
        """End a subscription of a connection that its client has lost. The subscription goes on at a newer one."""
        if (session := self._sessions.get((client, epoch))) is not None and number in self._numbers[session]:
            self._end_with_connection(session, number)

    def on_unsubscribe(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client's UNSUBSCRIBE. Its `to` may be "drain", or "moved" if the subscription goes on elsewhere."""
        if not isinstance(origin, Session) or (key := (origin, envelope.id)) not in self._forwarding:
            return
        if envelope.to == "drain":
            self._drain(key)
        else:
            if envelope.to == "moved":
                self._announce_lost(key)
            self._end_plain_receipts(key)
            self._unconfirmed.pop(key, None)
            self._subscriptions[key]._take_run = None  # nothing may follow the reply to the client's next ping
            self._forwarding[key].cancel()

    def on_handled(self, session: Session, envelope: Envelope) -> None:
        """Handle a client's HANDLED, which reports the at-least-once events that it has finished."""
        if (receipts := self._receipts.get((session, envelope.id))) is not None:
            receipts.on_handled(envelope.body)

    def on_notice(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Pass a client's returned flow-control mark, or its holdup report, to the subscription's window."""
        if isinstance(origin, Session) and (window := self._windows.get((origin, envelope.id))) is not None:
            window.on_notice(envelope)

    def holdups(self) -> Iterator[tuple[WatchedReceiver, Holdup]]:
        """Query the busy clients for holdups (handlers that block their queue), and yield the reported ones."""
        for key, window in list(self._windows.items()):
            subscription = self._subscriptions[key]
            self._queues[key].check_progress()
            window.on_stuck()
            if (holdup := window.holdup(subscription.pending)) is not None:
                yield WatchedReceiver(window, subscription.pattern, False, key[0].peer, key[0].client.name), holdup

    def bottlenecks(self) -> Iterator[Bottleneck]:
        """Yield the full subscriptions that pace at-least-once events which other subscribers get too."""
        for key, queue in self._queues.items():
            if not (queue.full and queue.has_acknowledged and queue.makes_wait(is_acknowledged=True)):
                continue
            subscription = self._subscriptions[key]
            subjects = (
                it.envelope.to for it in reversed(queue.items) if type(it) is QueuedEvent and it.is_acknowledged
            )
            if (subject := next(subjects, "")) and self._events.has_other_subscribers(subscription, subject):
                receiver = WatchedReceiver(
                    self._windows[key], subscription.pattern, False, key[0].peer, key[0].client.name
                )
                yield Bottleneck(receiver, subject, queue.count)

    def session_closed(self, session: Session) -> None:
        for number in list(self._numbers.get(session, ())):
            self._end_with_connection(session, number)

    def recheck_permissions(self, check_permission: Callable[[str, str, str], Error | None]) -> None:
        """End the subscriptions that the changed permission rules deny."""
        for (session, number), subscription in list(self._subscriptions.items()):
            if denied := check_permission(session.peer, "subscribe", subscription.pattern):
                self._forwarding[session, number].cancel()
                self._fail(session, number, denied)

    def _end_with_connection(self, session: Session, number: int) -> None:
        if not (session.has_sent_bye and (session, number) in self._draining):
            self._announce_lost((session, number))
        self._end_plain_receipts((session, number))
        self._forwarding[session, number].cancel()
        if (unconfirmed := self._unconfirmed.pop((session, number), None)) and not session.has_sent_bye:
            pattern = self._subscriptions[session, number].pattern
            self._lost.keep((session.peer, session.hello.epoch, number), pattern, unconfirmed)

    def _announce_lost(self, key: tuple[Session, int]) -> None:
        """Leave the at-least-once events of a subscription to their publishers, which send them to its next node."""
        if (sent := self._plain_receipts.get(key)) is not None:
            queued = [it.receipt for it in self._queues[key].items if type(it) is QueuedEvent and it.receipt]
            self._events.announce_lost(self._subscriptions[key], (*sent.receipts(), *queued))

    def _end_plain_receipts(self, key: tuple[Session, int]) -> None:
        if (sent := self._plain_receipts.pop(key, None)) is not None:
            sent.close()

    def _drain(self, key: tuple[Session, int]) -> None:
        if key not in self._draining:
            self._draining.add(key)
            self._start(self._subscriptions[key].drain())

    def _forget(self, key: tuple[Session, int], subscription: Subscription[Any]) -> None:
        del self._forwarding[key], self._subscriptions[key], self._queues[key]
        session, number = key
        del self._numbers[session][number]
        if not self._numbers[session]:
            del self._numbers[session]
            self._sessions.pop((session.peer, session.hello.epoch), None)
        self._owned[session.owner] -= 1
        if not self._owned[session.owner]:
            del self._owned[session.owner]
        self._end_plain_receipts(key)
        self._windows.pop(key).close()
        self._unconfirmed.pop(key, None)
        self._draining.discard(key)
        if not subscription.closed:  # its task was cancelled before the first step
            self._start(subscription.close())

    async def _serve(
        self,
        session: Session,
        number: int,
        subscription: Subscription[Any],
        timeout_s: float | None,
        deliver: _Deliver | None,
    ) -> None:
        """Announce a subscription to the cluster, confirm it to the client, and forward its events until it ends.

        Args:
            deliver: For a moved subscription, its own `deliver`, which `_skip` has replaced.
        """
        try:
            await self._resend(session, number)
            if deliver is not None:
                await self._skip_unstamped(subscription, deliver)
            await self._events.announced(subscription, timeout_s)
            # `unaware` lists the members that have not confirmed the subscription.
            session.reply(Envelope(Kind.REPLY, "", number, 0, None, encode(subscription.unaware)))
            await self._forward(session, number, subscription)
            if (session, number) in self._draining:
                outlet = session.outlet()
                while not outlet.try_send(Envelope(Kind.END, "", number, 0, None, None)):
                    await outlet.wait_capacity()
                # keep the receipts open for the client's HANDLED reports, until it unsubscribes
                await self._loop.create_future()
        except Error as error:
            self._fail(session, number, error)
        finally:
            subscription._leave()  # first, so that the returned events go to another member
            if (receipts := self._receipts.pop((session, number), None)) is not None:
                self._probe.release(session)
                receipts.give_back()
            await subscription.close()

    async def _resend(self, session: Session, number: int) -> None:
        """Send the events of a lost connection. They precede the REPLY, at which the client marks its gap."""
        window = self._windows[session, number]
        for envelope, events, *_ in tuple(self._unconfirmed.get((session, number), ())):
            outlet = session.outlet()
            while not outlet.try_send(envelope):
                await window.wait_capacity(outlet)
            window.on_sent(len(envelope.body), events, is_counted=True)

    async def _skip_unstamped(self, subscription: Subscription[Any], deliver: _Deliver) -> None:
        """Wait for the events that were published before the former node's drain, and pass none on.

        They have no stamp, so the client could not recognise them as copies of the events from its former node.
        """
        await self._events.flush_members(subscription.pattern, self._drain_timeout_s)
        if not subscription.closed:
            subscription.deliver = deliver
            if subscription._unreported:  # the line above has replaced the callback that reports them
                subscription._unreported = 0
                subscription._note_missed(UNKNOWN)

    async def _forward(self, session: Session, number: int, subscription: Subscription[Any]) -> None:
        """Send the subscription's events to the client, in runs where possible, until the subscription ends."""
        # `missed` counts the dropped events that the client has yet to be told about. The outlet sends to the client.
        missed, outlet = 0, session.outlet()
        reports_handled = subscription.queue and HANDLED in session.hello.features
        queue, meters = self._queues[session, number], self._events.recorder.tables["event.in"]
        takes_runs = EVENT_RUNS in session.hello.features
        takes_mixed = takes_runs and MIXED_RUNS in session.hello.features
        # An event that the client cannot read travels alone, so that its refusal costs no other event.
        is_unreadable = None if DTYPES in session.hello.features else needs_dtypes
        is_waiting = False  # true while an event has left the queue and waits for capacity
        window = self._windows[session, number]
        unconfirmed = self._unconfirmed.get((session, number))
        plain_receipts = self._plain_receipts.get((session, number))
        grace = _SlowClientGrace(queue, window, self._loop)

        def envelope_of(run: SharedRun) -> Envelope:
            meta: dict[int, Any] = {_ORIGIN: run.origin}
            if run.count == 1:
                return Envelope(_EVENT, run.subject, number, 0, meta | (run.all_heads[0][1] or {}), run.bodies[0])
            if run.heads:
                meta[_HEADS] = run.packed_heads
            return Envelope(_RUN, run.subject, number, 0, meta, run.packed)

        def try_send(run: SharedRun) -> bool:
            if window.is_closed or run.size > CLIENT_RUN_BYTES_MAX or not outlet.try_send(envelope_of(run)):
                return False
            session.client.on_run_delivered(run)
            window.on_sent(run.size, run.count)
            meters.count_untimed(run.subjects)
            return True

        def send_singly(run: SharedRun) -> int:
            """Send each event of a run in its own envelope, while the client has space. Return their number."""
            sent, origin = 0, {_ORIGIN: run.origin}
            for (subject, meta), body in zip(run.all_heads, run.bodies, strict=True):
                event = Envelope(_EVENT, subject, number, 0, origin | (meta or {}), body)
                if window.is_closed or len(body) > CLIENT_RUN_BYTES_MAX or not outlet.try_send(event):
                    break
                window.on_sent(len(body))
                sent += 1
            if sent:
                session.client.on_run_delivered(part := run if sent == run.count else run[:sent])
                meters.count_untimed(part.subjects)
            return sent

        def pass_on(run: SharedRun, ticket: Ticket) -> int:
            """Send a run directly to the client, past the queue. Return the number of sent events."""
            if missed or is_waiting or (is_unreadable and any(map(is_unreadable, run.bodies))):
                return 0
            if not (takes_mixed if run.heads and run.count > 1 else takes_runs):
                return 0 if queue.items else send_singly(run)
            if queue.items:  # a member sends the first events of a burst singly, and they may still wait here
                if grace.is_lagging or queue.has_acknowledged or queue.size > CLIENT_RUN_BYTES_MAX:
                    return 0
                first = queue.peek_run(run.origin, CLIENT_RUN_BYTES_MAX, functools.partial(may_join, run.subject))
                if len(first) < len(queue.items) or not try_send(SharedRun.of_envelopes(run.origin, first)):
                    return 0
                queue.skip(len(first))
            return sum(part.count for part in itertools.takewhile(try_send, run.client_parts()))

        def may_join(subject: str, event: Envelope) -> bool:
            """Return whether a queued event may travel in a run that begins with `subject`."""
            if type(event.body) is not msgspec.Raw or (is_unreadable and is_unreadable(event.body)):
                return False
            if event.meta is None:
                return takes_mixed or event.to == subject
            return takes_mixed and fits_run(event.meta)

        subscription._take_run = pass_on if self._events.observer is None else None
        subscription._reader = weakref.ref(current_runner())
        while (queued := await subscription._next_queued()) is not None:
            if isinstance(queued, Gap):
                missed = sum_missed(missed, queued.count)
                continue
            if (event := subscription._event(queued)) is None:
                continue
            meta: dict[int, Any] = {int(MetaKey.ORIGIN): event.origin, **meta_to_forward(event)}
            if event.redelivered:
                # On the wire, ATTEMPT is the number of earlier attempts.
                meta[int(MetaKey.ATTEMPT)] = event.attempt - 1
            receipt = queued.receipt
            is_reported = reports_handled and receipt is not None
            if reports_handled and receipt is not None:
                meta[int(MetaKey.SEQUENCE)] = self._receipts_of(session, number).add(receipt)
                # A lost HANDLED brings the event back, and only the client knows that it has run.
                if (identity := read_message_id(receipt.envelope.meta or {})) is not None:
                    meta[int(MetaKey.DEDUP_ID)] = f"{identity.origin}/{identity.sequence}".encode()
            elif queued.is_acknowledged and HANDLED in session.hello.features:
                meta[int(MetaKey.SEQUENCE)] = 0  # the client repeats the event after a failure, and reports nothing
            if (given := queued.envelope.meta) is not None:
                # An event published with `latest=` belongs to a series, in which it supersedes older events.
                if LATEST in given and (series := queued.series) is not None:
                    meta[LATEST] = series[-1]
                # A timed-out thread keeps this key.
                if HANDLED in session.hello.features and (key := key_of(given)):
                    meta[int(MetaKey.PARTITION_KEY)] = key
                if _STAMP in given:
                    meta[_STAMP] = given[_STAMP]
                elif _NUMBER in given and plain_receipts is not None:
                    meta[_STAMP] = given[_NUMBER]
                # A client's event gets another stamp at each node through which the client repeats it.
                if plain_receipts is not None and (term := read_term(given)) is not None:
                    key = term.key if key_of(given) else ""  # only a node can tell whether a subject has kept its order
                    meta[int(MetaKey.TERM)] = f"{term.client}/{term.series:x}", term.number, key, term.is_repeated
            missed = sum_missed(missed, event.missed)
            if missed:
                meta[int(MetaKey.MISSED)] = missed
            envelope = Envelope(Kind.EVENT, event.subject, number, 0, meta, event.payload)
            # A client reports each numbered event as handled, so it cannot drop one.
            if queued.deadline_at and not is_reported:
                now = self._loop.time()
                envelope.deadline_ms = max(1, int((queued.deadline_at - now) * 1000))
                meta[CLOCK] = clock_ms(now)
            run = None
            # Only an event whose meta has gained nothing here can begin a run.
            may_run = takes_runs and not (missed or queued.deadline_at or queued.is_acknowledged)
            if may_run and queue.items and may_join(event.subject, queued.envelope):
                bytes_left = CLIENT_RUN_BYTES_MAX - len(event.payload)
                if others := queue.peek_run(event.origin, bytes_left, functools.partial(may_join, event.subject)):
                    queue.skip(len(others))
                    envelope = envelope_of(run := SharedRun.of_envelopes(event.origin, [queued.envelope, *others]))
                    meters.count_untimed(collections.Counter(it.to for it in others))
            count = 1 if run is None else run.count
            is_waiting = True
            if plain_receipts is not None and receipt is not None:
                plain_receipts.add(receipt)
            try:
                while not outlet.try_send(envelope):
                    grace.on_blocked()
                    # new events wait in the subscription's queue meanwhile, or are dropped
                    is_kept = queue.has_acknowledged or window.is_paced
                    await (window.wait_capacity(outlet) if is_kept else outlet.wait_capacity())
            except BadRequest as too_large:
                self._drops.report("event", event.subject, too_large)
                missed = sum_missed(missed, count)
                if plain_receipts is not None and receipt is not None:
                    plain_receipts.on_refused()
            except asyncio.CancelledError, Unreachable:
                if not is_reported:  # otherwise its receipt goes to another member of the group
                    subscription._leave()
                    if plain_receipts is None:
                        queued.give_back()
                    if not subscription._goes_on(queued):
                        self._drops.report("event", subscription.pattern, "the subscription was closed", count)
                raise
            else:
                missed = 0
                if run is None:
                    session.client.on_delivered(envelope)
                else:
                    session.client.on_run_delivered(run)
                window.on_sent(len(envelope.body), count, queue.has_acknowledged)
                if queue.has_acknowledged and unconfirmed is not None:
                    follows = plain_receipts is not None and _NUMBER in (given or ())
                    unconfirmed.append(SentEvents(envelope, count, window.sent_messages, follows))
                if not queue.count:
                    queue.has_acknowledged = False
            if plain_receipts is not None:
                plain_receipts.request_mark()
            elif receipt is not None and not is_reported:
                receipt.handled()
            if window.is_closed or grace.is_lagging:
                await grace.wait_open()
            is_waiting = False

    def _receipts_of(self, session: Session, number: int) -> ClientReceipts:
        if (session, number) not in self._receipts:
            self._receipts[session, number] = ClientReceipts(session.peer, self._settings.delivery, self._loop)
            self._probe.watch(session)
        return self._receipts[session, number]

    def _start(self, coroutine: Any) -> "asyncio.Task[None]":
        return self._tasks.keep(start_task(coroutine, self._loop, name="fdn-event-gateway"))

    def _fail(self, session: Session, number: int, error: Error) -> None:
        session.reply(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(error, node=self._node))))


def _subscriber_of(session: Session, number: int, request: SubscribeBody) -> Subscriber:
    """Return how the node's record lists a client's subscription. A client cannot claim the id of another key's."""
    identity = b"%b/%b/%d" % (session.key or b"", session.peer.encode(), number)
    return Subscriber(
        id=blake3.blake3(identity).hexdigest(length=_ID_BYTES),
        epoch=max(1, session.hello.epoch),
        moved=request.moved,
        is_mute=bool(request.queue) and HANDLED not in session.hello.features,
    )


def _skip(deliver: _Deliver, delivery: QueuedEvent, ticket: Ticket) -> None:
    """Drop an event, unless its number lets the client recognise it as a second copy."""
    if _NUMBER in (delivery.envelope.meta or ()):
        deliver(delivery, ticket)
    else:
        delivery.handled()
