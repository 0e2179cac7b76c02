"""Forwards this cluster's events over one link, in order. Events travel only in the dialling direction.

The gateways of a link share a queue group, in which each publisher uses one member. A gateway whose link is down marks
its membership as blocked, so publishers use it only if no link is up.

`fdn.services.federation.stream_forwarder` forwards the events that a stream stores. They arrive here only until an
upgrade is confirmed.

An event waits in four places, in this order:

1. The queue of the subscriptions. While it is full, publishers wait.
2. The *backlog*. It has the event that is being sent, and the *kept* events that have outlasted a cut or a stall. An
   event is kept if it is at-least-once, or if a stream stores its subject. Other events are dropped and counted then.
3. The *unconfirmed* events, which are sent. A ping follows them, and its reply confirms them. If the connection ends
   first, the kept ones return to the backlog, and the others count as lost.
4. The *undelivered* at-least-once events, which the remote gateway has yet to pass on. They return likewise. Their
   publishers keep them until then.
"""

import asyncio
import collections
import itertools
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from fdn.errors import DeadlineExceeded, Error, Overloaded, Unreachable
from fdn.events.delivery.wire_format import read_message_id
from fdn.events.interests import LINK_GROUP_PREFIX
from fdn.events.pubsub import Events
from fdn.events.queue import QueuedEvent
from fdn.events.subscriptions import Subscription, meta_to_forward
from fdn.messages.subject_matching import PatternTrie
from fdn.runtime.data.send_options import clusters_of, event_id_of, key_of
from fdn.scopes.background import cancel_all, done_within, run_all, start_task
from fdn.services.federation.export_summary import check_hop
from fdn.services.federation.gateway_client import ENCODED, FederationClient, SentEvent, inlined
from fdn.services.federation.reverse_tunnel import TunnelHost
from fdn.settings.federation import FederationSettings
from fdn.transports.wire.envelope import Envelope, MetaKey

__all__ = ("EventForwarder", "EventHost")

_log = logging.getLogger(__name__)
_RETRY_S: Final = 0.1  # after a failure, while the link still counts as up
_DELIVERED_S: Final = 0.05  # between checks of the undelivered events
_CLOSE_S: Final = 2.0  # for the last events of a link that closes
_EVENTS_PER_PASS_MAX: Final = 256  # events sent before the task yields to the event loop


class EventHost(TunnelHost, Protocol):
    """The node's services that an `EventForwarder` uses."""

    cluster: str
    events: Events

    def forwarders(self) -> Sequence["EventForwarder"]:
        """Return the forwarders of all links of this node."""

    def new_event_id(self) -> str:
        """Return an id by which a remote stream recognises a repeated event."""


class _Outgoing(NamedTuple):
    delivery: QueuedEvent
    id: str
    is_kept: bool
    sent: SentEvent = SentEvent()


class EventForwarder:
    """Forwards the events that a link's settings name.

    Args:
        connection: Returns the connection for an event of a subject, or raises `Unreachable`.

    Attributes:
        cluster: The remote cluster's own name.
        forwarded: The number of events that the remote gateway has confirmed.
        lost: The number of events that were dropped, or sent without a confirmation.
    """

    def __init__(
        self, link: str, settings: FederationSettings, host: EventHost, connection: Callable[[str], FederationClient]
    ) -> None:
        self.cluster = settings.cluster or link
        self.forwarded = self.lost = 0
        self._link = link
        self._settings = settings
        self._host = host
        self._connection = connection
        self._subscriptions: list[Subscription[Any]] = []  # they share the queue of the first one
        self._patterns: PatternTrie[str] = PatternTrie()
        self._backlog: collections.deque[_Outgoing] = collections.deque()
        self._backlog_bytes = 0
        self._unconfirmed: collections.deque[_Outgoing] = collections.deque()
        self._undelivered: collections.deque[_Outgoing] = collections.deque()
        self._is_up = self._is_cut = False  # both are false until the first poll has ended
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def waiting(self) -> int:
        """The number of events that are neither confirmed nor lost."""
        queued = self._subscriptions[0].pending if self._subscriptions else 0
        return queued + len(self._backlog) + len(self._unconfirmed) + len(self._undelivered)

    def start(self) -> None:
        """Subscribe to the events to forward, unless the link is passive."""
        for pattern in self._settings.events if self._settings.gateways else ():
            try:
                self._subscribe(pattern)
            except Error as error:
                _log.error("events of %s do not go over link %s: %s", pattern, self._link, error)
        if self._subscriptions:
            self._task = start_task(self._run(), self._host.loop, name=f"fdn-federation-{self._link}-events")

    def on_link_up(self) -> None:
        """Send the waiting events, and take a share of the new ones."""
        self._set_state(is_up=True)

    def on_link_cut(self) -> None:
        """Leave new events to the gateways whose link is up."""
        self._set_state(is_up=False)

    def forwards(self, event: Envelope) -> bool:
        """Return whether this link is up, and carries an event of this cluster's subscribers."""
        return self._is_up and bool(self._patterns.matching(event.to)) and self.may_cross(event)

    async def close(self) -> None:
        """Send the last events if the link is up. Give the other at-least-once events back, and count the rest."""
        if self._task is None:
            return
        await done_within(_CLOSE_S, self._until(lambda: not (self._is_up and self.waiting)))
        await cancel_all(self._task)
        self._task = None
        while self._take():
            pass
        while self._backlog:
            if (delivery := self._pop_backlog().delivery).receipt is None:
                self._drop(delivery, "it was ended")
            else:
                delivery.give_back()
        for subscription in self._subscriptions:
            await subscription.close()

    # -- the subscriptions

    def _subscribe(self, pattern: str) -> None:
        events, group = self._host.events, LINK_GROUP_PREFIX + self._link
        subscription = events.add(
            pattern, None, queue=group, policy="wait", queue_max=None, concurrency=1, decoder=ENCODED
        )
        self._subscriptions.append(subscription)
        self._patterns.add(pattern, pattern)
        # One queue for all patterns keeps the order among them.
        queue = self._subscriptions[0]._queue
        subscription._use_queue(queue)
        queue.on_more = self._changed.set
        queue.on_space = self._on_space
        events.set_blocked(subscription, is_blocked=True)  # this also announces the subscription

    def _on_space(self) -> None:
        for subscription in self._subscriptions:
            subscription._on_space()

    def _set_state(self, *, is_up: bool) -> None:
        self._is_up = is_up
        self._is_cut = not is_up
        for subscription in self._subscriptions:
            self._host.events.set_blocked(subscription, is_blocked=not is_up)
        self._changed.set()

    def _take(self) -> bool:
        """Move the next event from the queue to the backlog, if it may cross. Return False if the queue is empty."""
        delivery = self._subscriptions[0]._queue.take()
        if not isinstance(delivery, QueuedEvent):
            return False
        event = delivery.envelope
        self._host.events.recorder.tables["event.in"][event.to].untimed += 1
        if self.may_cross(event):
            is_kept = delivery.is_acknowledged or self._host.events.gate.stores(event.to)
            self._backlog.append(_Outgoing(delivery, self._id_of(event), is_kept))
            self._backlog_bytes += len(event.body)
        else:
            delivery.handled()
        return True

    def _id_of(self, event: Envelope) -> str:
        """Return an event's id. That of an effectively-once event is equal at each gateway that gets the event."""
        if (identity := read_message_id(event.meta or {})) is not None and MetaKey.CLUSTERS not in (event.meta or ()):
            return f"{identity.origin}/{identity.sequence:x}"
        return event_id_of(event.meta) or self._host.new_event_id()

    def may_cross(self, event: Envelope) -> bool:
        """Return whether the path of an event allows this link, and no other link serves the remote cluster."""
        try:
            check_hop(clusters_of(event.meta), self._settings, self._link, event.to)
        except Error:
            return False
        return self.cluster not in clusters_of(event.meta, MetaKey.SERVED)

    # -- sending

    async def _run(self) -> None:
        while True:
            await self._until(lambda: self.waiting > 0 if self._is_up else self._is_cut and self._has_queued())
            if not self._is_up:
                self._shed("it is cut")
                continue
            try:
                connection = self._connection("an event")
                await run_all((self._send_on(connection), self._confirm_on(connection), self._release_delivered()))
            except _Replaced:
                self._recall_unconfirmed("its remote gateway drains")
                continue
            except Error as error:
                reason = error.message
            except asyncio.CancelledError:
                self._recall_unconfirmed("it was ended")
                raise
            self._recall_unconfirmed(reason)
            await asyncio.sleep(_RETRY_S)
            if self._is_cut or self._subscriptions[0].full:  # a stalled link must not stop this cluster's publishers
                self._shed(reason)

    async def _send_on(self, connection: FederationClient) -> None:
        """Send events until the connection fails, or until the link has replaced it and all events are confirmed."""
        for count in itertools.count(1):
            await self._until(lambda: bool(self._backlog) or self._has_queued())
            if not self._backlog:
                self._take()
            elif self._connection(self._backlog[0].delivery.envelope.to) is connection:
                await self._send_first(connection)
            else:
                await self._until(lambda: not self._unconfirmed)
                raise _Replaced
            if not count % _EVENTS_PER_PASS_MAX:
                await asyncio.sleep(0)

    async def _send_first(self, connection: FederationClient) -> None:
        """Send the first event of the backlog. It stays there if it is worth another attempt."""
        outgoing, subscription = self._backlog[0], self._subscriptions[0]
        delivery = outgoing.delivery
        if (event := subscription._event(delivery)) is None:  # it has expired, or went to another gateway
            self._pop_backlog()
            return
        meta = meta_to_forward(event) | self.routing_meta(delivery.envelope)
        try:
            payload = inlined(event.payload)
            sent = await connection.forward_event(event.subject, payload, meta, outgoing.id, delivery.is_acknowledged)
        except DeadlineExceeded as stall:
            if subscription.full:  # a stalled receiver must not stop this cluster's publishers
                self._shed(stall.message)
        except Unreachable:
            raise
        except Error as error:
            self._drop(self._pop_backlog().delivery, error)
        else:
            self._unconfirmed.append(self._pop_backlog()._replace(sent=sent))
            self._changed.set()

    def routing_meta(self, event: Envelope) -> dict[int, Any]:
        """Return the meta with which an event crosses, apart from its trace and headers."""
        meta: dict[int, Any] = {int(MetaKey.CLUSTERS): [*clusters_of(event.meta), self._host.cluster]}
        if (key := key_of(event.meta)) is not None:
            meta[int(MetaKey.PARTITION_KEY)] = key
        if id := event_id_of(event.meta):
            meta[int(MetaKey.EVENT_ID)] = id
        others = [it.cluster for it in self._host.forwarders() if it is not self and it.forwards(event)]
        if served := [*clusters_of(event.meta, MetaKey.SERVED), *others]:
            meta[int(MetaKey.SERVED)] = served
        return meta

    async def _confirm_on(self, connection: FederationClient) -> None:
        while True:
            await self._until(lambda: bool(self._unconfirmed))
            count = len(self._unconfirmed)
            await connection.confirm_events()
            for _ in range(count):
                await self._confirm_first()
            self._changed.set()

    async def _confirm_first(self) -> None:
        """Settle the oldest unconfirmed event, which the remote gateway has read."""
        try:
            if (wait_taken := self._unconfirmed[0].sent.wait_taken) is not None:
                await wait_taken()
        except DeadlineExceeded, Overloaded, Unreachable:
            raise
        except Error as refusal:
            self._drop(self._unconfirmed.popleft().delivery, refusal)
        else:
            if (outgoing := self._unconfirmed.popleft()).sent.is_undelivered is None:
                self._finish(outgoing)
            else:
                self._undelivered.append(outgoing)

    async def _release_delivered(self) -> None:
        while True:
            await self._until(lambda: bool(self._undelivered))
            await asyncio.sleep(_DELIVERED_S)
            # The client keeps a bounded number of events, so the oldest one cannot hold up more than those.
            while self._undelivered and (is_undelivered := self._undelivered[0].sent.is_undelivered):
                if is_undelivered():
                    break
                self._finish(self._undelivered.popleft())
                self._changed.set()

    def _finish(self, outgoing: _Outgoing) -> None:
        outgoing.delivery.handled()
        self.forwarded += 1

    def _has_queued(self) -> bool:
        return self._subscriptions[0].pending > 0

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    # -- losses

    def _recall_unconfirmed(self, reason: str) -> None:
        """Return the unconfirmed events that may arrive twice to the backlog, and count the others as lost."""
        while self._unconfirmed or self._undelivered:
            outgoing = (self._unconfirmed or self._undelivered).pop()
            event = outgoing.delivery.envelope
            # An effectively-once event has a message id. Only if it has crossed at least once is a second copy dropped.
            if outgoing.is_kept and (outgoing.sent.is_undelivered or read_message_id(event.meta or {}) is None):
                self._backlog.appendleft(outgoing)
                self._backlog_bytes += len(event.body)
            else:
                self._drop(outgoing.delivery, f"no confirmation came: {reason}")

    def _shed(self, reason: str) -> None:
        """Empty the queue. Keep the newest kept events that fit into the backlog, and drop the others."""
        self._drop_unless_kept(reason)
        while self._take():
            self._drop_unless_kept(reason)
        limits = self._host.events.settings
        while len(self._backlog) > limits.queue_max or self._backlog_bytes > limits.queue_bytes_max:
            self._drop(self._pop_backlog().delivery, f"{reason}, and its backlog is full")
        self._changed.set()

    def _drop_unless_kept(self, reason: str) -> None:
        """Drop the newest event of the backlog, unless it is kept. All older ones are kept."""
        if self._backlog and not self._backlog[-1].is_kept:
            delivery = self._backlog.pop().delivery
            self._backlog_bytes -= len(delivery.envelope.body)
            self._drop(delivery, reason)

    def _pop_backlog(self) -> _Outgoing:
        outgoing = self._backlog.popleft()
        self._backlog_bytes -= len(outgoing.delivery.envelope.body)
        return outgoing

    def _drop(self, delivery: QueuedEvent, reason: object) -> None:
        self.report_lost(delivery.envelope.to, reason)
        delivery.handled()

    def report_lost(self, subject: str, reason: object, count: int = 1) -> None:
        """Count and log events that will not cross."""
        self.lost += count
        self._host.events.recorder.drops.report("event", subject, f"link {self._link}: {reason}", count)


class _Replaced(Exception):
    """The link uses another connection, and the former one has no unconfirmed event."""
