"""Publish and subscribe on one node: `Events` owns the subscriptions, the publisher and the receive path.

Delivery is at most once, and goes only to the nodes that subscribe to the subject. The publisher sends one envelope to
each node with *plain* subscribers, which are in no queue group, and to one node of each queue group. That node passes
the event to its own subscriptions. Consecutive events for plain subscribers travel as one run: `fdn.events.event_runs`.

An envelope without the meta `groups` is for the plain subscribers. Otherwise `groups` names the queue groups for which
this node was picked, and the empty name stands for the plain subscribers. In a sparse overlay, an event for many nodes
reaches their plain subscribers along broadcast trees (`fdn.events.broadcast_trees`).

The publisher is not notified of an undelivered event. Credit provides back-pressure: a full subscription with the
policy `wait` keeps the credit of the batch, and so eventually blocks the link from the publisher's node.
"""

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from fdn.errors import ConfigError, Error, Overloaded
from fdn.events.broadcast_trees import EventTrees, TreeEvent
from fdn.events.event_runs import SharedRun
from fdn.events.handler_options import OrderedBy, check_concurrency
from fdn.events.interests import LINK_GROUP_PREFIX, MISSED_EVENTS, Interests, VacantGroups
from fdn.events.local_subscriptions import LocalSubscriptions, SubjectSubscriptions
from fdn.events.predecessor import Predecessor
from fdn.events.publisher import Publisher
from fdn.events.queue import UNKNOWN, QueuedEvent
from fdn.events.silent_members import SilentMembers
from fdn.events.stream_gate import StreamGate
from fdn.events.subscriptions import Subscription, policy_of
from fdn.handlers.holdup_watch import WatchedReceiver
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.dispatch_outcome import DispatchOutcome
from fdn.messages.holdups import Holdup
from fdn.messages.interceptors import Incoming, Interceptor, compose_dispatch
from fdn.messages.message_metrics import Recorder
from fdn.messages.observers import Observer
from fdn.messages.offers import Interest, Subscriber
from fdn.messages.retries_argument import valid_retries
from fdn.messages.route_directory import BalancingPolicy
from fdn.messages.subject_matching import PatternTrie
from fdn.receiving.cursor import finish_readers
from fdn.runtime.data.data_plane import DataPlane, Handler, NoTicket, Origin, Ticket
from fdn.runtime.data.send_options import Key, key_of
from fdn.runtime.membership.view import EMPTY_VIEW, NodeState, View
from fdn.scopes.background import cancel, start_task
from fdn.scopes.context import DEADLINE_S_MAX, scope_var
from fdn.settings import Settings
from fdn.transports.parcel import Parcel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import run_length, split_run
from fdn.values.imported_modules import imported

if TYPE_CHECKING:
    from fdn.events.handler_subscriptions import HandledSubscription
    from fdn.events.stats import EventsStats

__all__ = ("ClientEvents", "Events")

_NO_TICKET: Final = NoTicket()
_EVENT: Final = int(Kind.EVENT)  # looking up an enum member costs as much as making an envelope
_GROUPS: Final = int(MetaKey.GROUPS)
_EVENT_ID: Final = int(MetaKey.EVENT_ID)
_SUBSCRIBERS: Final = int(MetaKey.SUBSCRIBERS)
_TOO_MANY: Final = "prefer few subscriptions with wide patterns"


class ClientEvents(Protocol):
    """The receiver of clients' events, which are for the whole cluster and not only for this node."""

    def publish(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...

    def on_run(self, origin: Origin, run: Envelope, ticket: Ticket) -> None: ...


class Events:
    """The subscriptions of one node, and the events that arrive for them. All methods run on the data plane's loop.

    Args:
        node_name: This node's name, for `Context.node`.
        announce: Gossips this node's interests, and returns the names of the living members that have not confirmed
            them within the given timeout. With None it does not wait.

    Attributes:
        publisher: The sending side.
        routing: The routing table.
        gate: Passes the events of durable streams to their part.
        predecessor: Recognises the events for this node's former process.
        vacancies: The queue groups that have recently lost a member.
        silent: The members that may only be cut off or paused.
        for_clients: Publishes the events that clients send.
        flush_members: Waits until the members' earlier events for a pattern have arrived, within a timeout.
        on_member_joined: Called when a subscription in a queue group has been added on this node.
        on_member_left: Called when this node's own subscription in a queue group has ended.
    """

    def __init__(
        self,
        node: str,
        node_name: str,
        generation: int,
        plane: DataPlane,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        interceptors: Sequence[Interceptor],
        announce: Callable[[float | None], Awaitable[tuple[str, ...]]],
        recorder: Recorder,
        observer: Observer | None = None,
    ) -> None:
        self.recorder = recorder
        self.observer = observer
        self._node = node
        self._node_name = node_name
        self._loop = loop
        self._announce = announce
        self.settings = settings.events
        self._drain_timeout_s = settings.drain_timeout_s
        self.intercept = compose_dispatch(interceptors, _invoke) if interceptors else None
        self._local = LocalSubscriptions(node)
        self._trees = EventTrees(node, generation, plane, settings.events, loop, self._on_tree_event, self._on_gap)
        self._interests = self.routing = Interests(node, self._local.take_changes)
        self._member_wait_s = settings.delivery.member_wait_s
        self._timers: set[asyncio.TimerHandle] = set()
        self._interests.on_departed = self._after_member_wait
        self.vacancies = self._interests.vacancies = VacantGroups(settings.delivery.member_wait_s, loop.time)
        self.silent = SilentMembers(settings.delivery.member_wait_s, loop)
        self.silent.on_given_up.append(lambda node, reason: self._interests.set_silent(self.silent.by_node))
        self.predecessor = Predecessor(loop)
        self.gate = StreamGate(loop, settings)
        self.gate.on_change.append(self._interests.forget_routes)
        self._interests.is_stored = self.gate.captures
        self._links = plane.links
        self._has_link_positions = False  # as of the last view
        self._interests.skips_links = lambda subject: self._has_link_positions and self.gate.stores(subject)
        self.publisher = Publisher(
            node,
            generation,
            plane.links,
            self._local,
            self._interests,
            self._trees,
            settings,
            loop,
            recorder,
            self.gate,
        )
        plane.protocols[MISSED_EVENTS] = lambda *notice: self.publisher.get_backlogs().missed.on_notice(*notice)
        self._view = EMPTY_VIEW
        self._drains = False
        self._publishers: set[str] = set()  # the members that have opened a link for events to this node
        plane.on_publisher = self._publishers.add
        plane.links.on_events_link_broken = self.publisher.on_link_broken
        # Announcements that have not begun, by timeout. None is for changes that no caller awaits.
        self._announcements: dict[float | None, asyncio.Task[tuple[str, ...]]] = {}
        self._held_receipts: dict[asyncio.Task[Any], list[Receipt]] = {}  # by announcement; see `announce_lost`
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closed = False
        self.for_clients: ClientEvents | None = None
        self.flush_members: Callable[[str, float], Awaitable[None]]
        self.on_member_joined: Callable[[], object] = bool
        self.on_member_left: Callable[[Subscription[Any]], None] = lambda member: None
        self.on_acked_event: Handler | None = None  # handles the EVENTs that need an ACK
        # Returns the error that denies a node an action on a subject, or None. It checks this node's subscriptions, and
        # events from trees, whose publisher no other check sees.
        self.check_permission: Callable[[str, str, str], Error | None] | None = None
        self._n_received = self._n_unwanted = self._n_malformed = 0

    # -- subscribe

    def add(
        self,
        pattern: str,
        handler: Callable[..., Any] | None,
        *,
        queue: str,
        policy: str,
        queue_max: int | None,
        concurrency: int,
        ordered_by: OrderedBy | None = None,
        retries: int | None = 0,
        latest: bool = False,
        decoder: "msgspec.msgpack.Decoder[Any]",
        subscriber: Subscriber | None = None,
        is_moving: bool = False,
    ) -> Subscription[Any]:
        """Add a subscription. It gets this node's own events at once; `announced` makes it known to the cluster.

        Args:
            subscriber: How the node's record lists the subscription of a client.
            is_moving: Whether a client has had the subscription on an earlier connection. Its limit is twice as high.

        Raises:
            ConfigError: The pattern, the group, the policy or the handler is invalid.
            Overloaded: The node has `events.subscriptions_max` subscriptions.
            Denied: This node may not subscribe to the pattern.
        """
        self.check_may_subscribe(pattern, len(self._local) - self.settings.subscriptions_max * is_moving)
        valid_retries(retries)
        common: dict[str, Any] = {
            "queue": queue,
            "policy": policy_of(policy),
            "latest": latest,
            "events_max": self.settings.queue_max if queue_max is None else queue_max,
            "bytes_max": self.settings.queue_bytes_max,
            "loop": self._loop,
            "recorder": self.recorder,
            "observer": self.observer,
            "detach": self._detach,
            "withdraw": self._withdraw,
        }
        check_concurrency(handler, concurrency, ordered_by)
        if handler is None:
            subscription: Subscription[Any] = Subscription(pattern, decoder=decoder, **common)
            subscription._retries = retries
        else:
            from fdn.events.handler_subscriptions import HandledSubscription

            subscription = HandledSubscription(
                pattern,
                handler,
                concurrency=concurrency,
                ordered_by=ordered_by,
                retries=retries,
                node_name=self._node_name,
                node_id=self._node,
                intercept=self.intercept,
                may_note=self.publisher.may_note,
                **common,
            )
        subscription._subscriber = subscriber or subscription._subscriber
        if self._local.add(subscription):
            self._interests.invalidate()
        self.predecessor.on_handler()
        if queue:
            self.on_member_joined()
        return subscription

    def check_may_subscribe(self, pattern: str, count: int) -> None:
        """Raise `Overloaded` or `Denied` unless this node may add a subscription to the `count` that it has."""
        if count >= self.settings.subscriptions_max:
            count = max(count, len(self._local))
            raise Overloaded(f"this node has {count} subscriptions (events.subscriptions_max)", hint=_TOO_MANY)
        if self.check_permission is not None and (denied := self.check_permission(self._node, "subscribe", pattern)):
            raise denied

    async def announced(self, subscription: Subscription[Any], timeout_s: float | None = None) -> None:
        """Announce a subscription, and wait for the members to confirm it. Close the subscription on an error.

        The names of the members that have not confirmed in time go to `unaware`. An enclosing `fdn.deadline` shortens
        the wait.
        """
        try:
            if timeout_s is not None and not 0 <= timeout_s <= DEADLINE_S_MAX:
                raise ConfigError(f"timeout={timeout_s!r}", hint=f"expected seconds, 0 to {DEADLINE_S_MAX}")
            subscription.unaware = await self._announced(timeout_s)
        except BaseException:
            await subscription.close()
            raise

    def announce_lost(self, subscription: Subscription[Any], receipts: Iterable[Receipt]) -> None:
        """Announce that a client's subscription has lost its connection, so that publishers keep its events.

        A publisher forgets a handled event. So the subscription's `receipts`, and those of the events that arrive
        meanwhile, stay open until the members have confirmed the announcement.
        """
        if self._closed:
            return
        subscription._is_followed = True
        lost = self._local.add_lost(subscription, self.settings.subscriptions_max)

        def forget() -> None:
            if self._local.discard_lost(lost):
                self._interests.invalidate()
                self._schedule_announcement(None)

        self._after_member_wait(forget)
        self._interests.invalidate()
        announcement = self._schedule_announcement(self.settings.subscribe_timeout_s)
        if announcement not in self._held_receipts:
            self._held_receipts[announcement] = []
            announcement.add_done_callback(self._release_receipts)
        for receipt in receipts:
            self._hold_receipt(receipt)

    def _hold_receipt(self, receipt: Receipt) -> None:
        receipt.open += 1
        next(reversed(self._held_receipts.values())).append(receipt)

    def _release_receipts(self, announcement: "asyncio.Task[Any]") -> None:
        receipts = self._held_receipts.pop(announcement)
        for receipt in () if self._closed else receipts:
            receipt.handled()

    def _after_member_wait(self, callback: Callable[[], None]) -> None:
        def run() -> None:
            self._timers.discard(timer)
            callback()

        if not self._closed:
            self._timers.add(timer := self._loop.call_later(self._member_wait_s, run))

    def is_key_elsewhere(self, group: str, key: Key, subject: str) -> bool:
        """Return whether a member on another node owns a key of a queue group."""
        members = self._interests.group_of(subject, group)
        return members is not None and members.node_of(key) != self._node

    def set_blocked(self, member: Subscription[Any], *, is_blocked: bool) -> None:
        """Set whether a group member is blocked, so that publishers prefer the other members."""
        if self._local.set_blocked(member, is_blocked=is_blocked) and not self._closed:
            self._interests.invalidate()
            self._schedule_announcement(None)

    def avoid_stuck(self, is_stuck: Callable[[object], bool]) -> None:
        """Block this node's own group members while their handlers are stuck. A gateway blocks its own."""
        for member in self._local:
            if member.queue and not (member._is_for_client or member.queue.startswith(LINK_GROUP_PREFIX)):
                self.set_blocked(member, is_blocked=is_stuck(member))

    def balance_groups(self, balance: Callable[[str, Mapping[str, int]], BalancingPolicy | None]) -> None:
        """Set the function that returns the load balancer for a queue group's name and its members by node."""
        self._interests.balance = balance

    def interests(self) -> tuple[Interest, ...]:
        """Return the sorted interests that this node announces to the cluster."""
        return tuple(it for it in self._local.interests() if it.lost) if self._closed else self._local.interests()

    def groups_of(self, pattern: str) -> list[str]:
        """Return the queue group of each subscription to exactly this pattern. Another node counts once per group."""
        return self._local.groups_of(pattern) + self._interests.groups_elsewhere(pattern)

    def has_other_subscribers(self, subscription: Subscription[Any], subject: str) -> bool:
        """Return whether a subject's events also go to a subscriber that is neither this one nor in its group."""
        route = self.publisher.route(subject)
        if any(it.name != subscription.queue for it in route.groups):
            return True
        plain_here = (it for it in self._local.of(subject).plain if it is not subscription)
        return any(it != self._node for it in route.nodes) or next(plain_here, None) is not None

    def on_view(self, view: View) -> None:
        """Pass a membership change to the routing table, the broadcast trees and the publisher."""
        silent = list(self.silent.by_node)
        self.silent.on_view(view)
        self._report_gaps(view, silent)
        former, self._view = self._view, view
        lost = _lost_members(former, view)
        if not self._publishers.isdisjoint(lost):  # a publisher's last events may have died with it
            self._on_gap()
        elif lost and self.gate.sink is not None:
            self._report_stored_gaps(self.gate.sink.subjects())
        self._publishers.difference_update(it for it in view.changed_since(former) if it not in view.members)
        self._drains = self._node in view.members and view.members[self._node].state is NodeState.DRAINING
        self._local.set_draining(self._drains)
        if self._has_link_positions != self._links.may_write("link_positions"):
            self._has_link_positions = not self._has_link_positions
            self._interests.forget_routes()
        self._interests.on_view(view, self.silent.by_node)
        self._trees.set_neighbours(view.broadcast_peers)
        self.publisher.on_view(view)

    def _report_gaps(self, view: View, were_silent: list[str]) -> None:
        """Report the events that no publisher can count: those in flight at a cut, whichever side has noticed it."""
        ended = (view.members.get(node) for node in were_silent if node not in self.silent.by_node)
        if any(it.status in ("alive", "suspect") or it.node in self._publishers for it in ended if it is not None):
            self._on_gap()

    def _on_gap(self) -> None:
        """Tell every subscription that it may have missed events."""
        for subscription in self._local:
            subscription._note_missed(UNKNOWN)

    def _report_stored_gaps(self, stored_patterns: list[str]) -> None:
        """Report the events that a dead member has stored and not sent. A publisher's retry only finds a duplicate."""
        stored: PatternTrie[str] = PatternTrie()
        for pattern in stored_patterns:
            stored.add(pattern, pattern)
        for subscription in self._local:
            if stored.overlapping(subscription.pattern):
                subscription._note_missed(UNKNOWN)

    def on_event(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle an EVENT: pass it to the client gateway, to acknowledged delivery, or to the local subscriptions."""
        if origin.is_client:
            if self.for_clients is not None:
                self.for_clients.publish(origin, envelope, ticket)
            return
        # A nonzero id is the sequence number of an event that needs an ACK.
        if envelope.id and self.on_acked_event is not None:
            self.on_acked_event(origin, envelope, ticket)
            return
        self._n_received += 1
        local = self._local.by_subject.get(envelope.to) or self._local.of(envelope.to)
        deadline_at = self._loop.time() + envelope.deadline_ms / 1000 if envelope.deadline_ms else 0.0
        delivery = QueuedEvent(envelope, origin.peer, deadline_at)
        meta = envelope.meta
        targets: Sequence[Subscription[Any]] = local.plain
        if meta is not None:
            if _GROUPS in meta:
                targets = self._targets_of_groups(local, meta)
                if len(meta) == 1 and type(envelope.body) is msgspec.Raw:
                    envelope.meta = None  # the handler needs no scope
            if type(envelope.body) is Parcel:
                envelope.body.has_one_reader = len(targets) == 1 and not targets[0]._may_repeat
        if not targets:
            self._count_unwanted(envelope.to, 1, is_for_group=_GROUPS in (meta or ()))
        elif meta is not None and _EVENT_ID in meta:
            targets = self.publisher.local.crossed.unseen(envelope, targets)
        for subscription in targets:
            deliver = subscription.deliver  # CPython calls a local faster than a function that is an attribute
            deliver(delivery, ticket)

    def on_run(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a RUN of events. That of a member is for the plain subscribers, unless it names a queue group."""
        if origin.is_client:
            if self.for_clients is not None:
                self.for_clients.on_run(origin, envelope, ticket)
            return
        local = self._local.of(envelope.to)
        targets = local.plain
        if envelope.meta is not None and _GROUPS in envelope.meta:
            names = envelope.meta[_GROUPS]
            targets = next((group.members for name, group in local.groups.items() if names == [name]), ())
            if len(targets) != 1:  # each event chooses its member
                for event in split_run(envelope, _EVENT, {_GROUPS: names}):
                    self.on_event(origin, event, ticket)
                return
        run = SharedRun(envelope.to, origin.peer, None, run_length(envelope), envelope.body)
        self._n_received += run.count
        if not targets:
            self._count_unwanted(envelope.to, run.count, is_for_group=False)
        for subscription in targets:
            subscription._deliver_run(run, ticket)

    def _count_unwanted(self, subject: str, count: int, *, is_for_group: bool) -> None:
        """Count received events that match no subscription, and report those that a subscriber has lost."""
        self._n_unwanted += count
        if self._closed or is_for_group:  # no other member of the group gets the event
            self.recorder.drops.report("event", subject, "the subscription has ended", count)
        elif self.predecessor.has_subscribed(subject):
            self.recorder.drops.report("event", subject, "the subscription has ended with a restart", count)

    def _on_tree_event(self, publisher: str, event: TreeEvent) -> None:
        """Deliver an event from a broadcast tree. A tree brings every event, whether or not this node subscribes."""
        local = self._local.of(event.subject)
        if not local.plain:
            return
        check = self.check_permission
        if check and (check(publisher, "publish", event.subject) or check(self._node, "subscribe", event.subject)):
            return
        self._n_received += 1
        deadline_at = self._loop.time() + event.deadline_ms / 1000 if event.deadline_ms else 0.0
        delivery = QueuedEvent(Envelope(_EVENT, event.subject, 0, 0, event.meta, event.body), publisher, deadline_at)
        for subscription in self.publisher.local.crossed.unseen(delivery.envelope, local.plain):
            subscription.deliver(delivery, _NO_TICKET)

    def restrict(self, permission_check_of: Callable[[str], Callable[[str, str], Error | None] | None]) -> None:
        """Send members only the events that they may subscribe to. Call it again when the permission rules change.

        Args:
            permission_check_of: Returns the permission check for a node id, or None if that node may do everything.
        """
        self._interests.restrict = permission_check_of
        self._interests.invalidate()

    # -- for acknowledged delivery

    def take(
        self, envelope: Envelope, peer: str, ticket: Ticket, deadline_at: float, receipt: Receipt | None
    ) -> DispatchOutcome:
        """Queue an event that needs an ACK at its subscriptions, and return the outcome."""
        handover = self.publisher.local.handover
        if receipt and handover and (backlog := handover.must_wait_for(receipt.group, envelope)):
            self._n_received += 1
            handover.hold(backlog, QueuedEvent(envelope, peer, deadline_at, receipt, is_acknowledged=True), receipt)
            return DispatchOutcome.ACCEPTED
        local = self._local.of(envelope.to)
        meta = envelope.meta or {}
        groups = meta.get(_GROUPS)
        targets = local.plain if groups is None else self._targets_of_groups(local, meta, is_acknowledged=True)
        if isinstance(addressed := meta.get(_SUBSCRIBERS), list):
            ids = {it for it in addressed if isinstance(it, str)}
            targets = [it for it in targets if it._subscriber.id in ids]
        elif self._drains and receipt and handover and (key := key_of(meta)) and targets and targets[-1]._is_for_client:
            selector = receipt.group, key, envelope.to
            if self.is_key_elsewhere(*selector) and not handover.is_here(*selector):
                return DispatchOutcome.REFUSED  # the key has moved with its client
        if not targets:
            self._n_unwanted += 1
            # A refusal makes the sender try another member of the group, or log the loss.
            if groups is not None or self.predecessor.has_subscribed(envelope.to):
                return DispatchOutcome.REFUSED
            if receipt is not None:
                if self._held_receipts:
                    self._hold_receipt(receipt)
                receipt.handled()
            return DispatchOutcome.ACCEPTED  # the program has closed its subscription
        if isinstance(ticket, NoTicket) and any(subscription.full for subscription in targets):
            return DispatchOutcome.FULL  # it has no credit to hold, so a full queue would drop it
        self._n_received += 1
        if receipt is not None:
            # the number of subscriptions that must finish the event before it counts as handled
            receipt.open = len(targets)
            self._local.pins.add(targets[-1], receipt)
            if self._held_receipts and not receipt.group:
                self._hold_receipt(receipt)
        delivery = QueuedEvent(envelope, peer, deadline_at, receipt, is_acknowledged=True)
        for subscription in targets:
            deliver = subscription.deliver  # CPython calls a local faster than a function that is an attribute
            deliver(delivery, ticket)
        if handover is not None:
            handover.track(targets[-1], delivery)
        return DispatchOutcome.REFUSED if delivery.is_refused else DispatchOutcome.ACCEPTED

    # -- shutdown

    @property
    def handling(self) -> int:
        """The number of subscriptions whose handlers have queued or running events."""
        return sum(subscription.busy for subscription in _with_handlers(self._local))

    def keep_for_clients(self) -> None:
        """Keep the events that members send for this draining node's clients from its own plain subscriptions.

        Those subscriptions would otherwise get some later events, and miss others in between.
        """
        for subscription in self._local:
            if not (subscription.queue or subscription._is_for_client or subscription.closed):
                subscription.deliver = functools.partial(self._deliver_unless_stamped, subscription.deliver)

    def _deliver_unless_stamped(
        self, deliver: Callable[[QueuedEvent, Ticket], None], delivery: QueuedEvent, ticket: Ticket
    ) -> None:
        if delivery.origin != self._node and MetaKey.STAMP in (delivery.envelope.meta or ()):
            delivery.handled()
        else:
            deliver(delivery, ticket)

    def exempt(self, task: object) -> None:
        """Exempt the handler that is suspended in `task` from the drain, if it belongs to a subscription."""
        for subscription in _with_handlers(self._local):
            subscription.exempt(task)

    async def drain(self) -> None:
        """Wait until all handlers are idle. Events that are queued for iterators are not awaited."""
        for subscription in _with_handlers(self._local):
            await subscription.wait_idle()

    async def finish_readers(self) -> None:
        """Wait until the iterators of consumer groups hold no at-least-once event. The caller limits the time."""
        readers = [it for it in self._local if it.queue and not it._has_handler]
        await finish_readers(*readers, stops=False, work_s=float("inf"))

    async def close(self) -> None:
        """End every subscription, and cancel the handlers. Iterators can still read their queued events."""
        self._closed = True
        self.gate.close()
        self.predecessor.close()
        self.silent.close()
        if self.publisher.backlogs is not None:
            self.publisher.backlogs.close()
        self._trees.close()
        subscriptions = list(self._local)
        for subscription in subscriptions:
            subscription.end()
            self._local.discard(subscription)
        self._interests.invalidate()
        cancel(*self._tasks, *self._timers)
        handled = (each.cancel() for each in _with_handlers(subscriptions))
        await asyncio.gather(*self._tasks, *handled, return_exceptions=True)

    def subscriptions(self) -> list[Subscription[Any]]:
        """Return this node's open subscriptions."""
        return list(self._local)

    def named(self, receiver: str) -> list[Subscription[Any]]:
        """Return the subscriptions that the receiver of a flow stands for. It is their pattern, or a subject."""
        matching = self._local.matching(receiver)
        return [it for it in matching if it.pattern == receiver and it.full] or matching

    def holdups(self) -> Iterator[tuple[WatchedReceiver, Holdup]]:
        """Yield each subscription whose queued events are blocked by a handler run or a reader, with that holdup."""
        for subscription in self._local:
            if (holdup := subscription._find_holdup()) is not None:
                yield WatchedReceiver(subscription, subscription.pattern, is_service=False), holdup

    def stats(self) -> "EventsStats":
        from fdn.events.stats import EventsStats

        dropped, failed, expired = self._local.counts()
        publisher = self.publisher
        broadcast, saved = publisher.general.savings.totals(
            publisher.published, publisher.sent + publisher.general.unreachable
        )
        return EventsStats(
            broadcast=broadcast,
            saved=saved,
            published=self.publisher.published,
            sent=self.publisher.sent,
            unreachable=self.publisher.general.unreachable,
            received=self._n_received,
            unwanted=self._n_unwanted,
            malformed=self._n_malformed,
            dropped=dropped,
            failed=failed,
            expired=expired,
            pending=sum(subscription.pending for subscription in self._local),
            subscriptions=len(self._local),
            trees=self._trees.stats(),
        )

    # -- local subscriptions

    def _detach(self, subscription: Subscription[Any]) -> None:
        """Remove a subscription that has ended, and announce a lost interest without waiting."""
        if subscription.queue and not subscription._is_for_client:
            self.on_member_left(subscription)
        self.predecessor.on_unsubscribed(subscription.pattern)
        self.vacancies.on_left(subscription.pattern, subscription.queue)
        if self._local.discard(subscription) and not self._closed:
            self._interests.invalidate()
            self._schedule_announcement(None)

    async def _withdraw(self, subscription: Subscription[Any]) -> None:
        """Stop announcing a draining subscription, and wait for the events that are still on their way to it."""
        self.vacancies.on_left(subscription.pattern, subscription.queue)
        if self._local.withdraw(subscription) and not self._closed:
            self._interests.invalidate()
            await self._announced(None)
        if not self._closed:
            timeout_s = self._drain_timeout_s if subscription._has_long_drain else self.settings.subscribe_timeout_s
            await self.flush_members(subscription.pattern, self._within_deadline(timeout_s))

    def _targets_of_groups(
        self, local: SubjectSubscriptions, meta: dict[int, Any], is_acknowledged: bool = False
    ) -> list[Subscription[Any]]:
        """Return the subscriptions that an envelope's list of groups selects: one member of each named group."""
        names = meta[_GROUPS]
        if type(names) is list and len(names) == 1 and type(name := names[0]) is str and name in local.groups:
            return [local.groups[name].next(meta, is_acknowledged)]  # the usual list
        if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
            self._n_malformed += 1
            return []
        return local.selected(names, meta, is_acknowledged)

    # -- announcing interests

    async def _announced(self, timeout_s: float | None) -> tuple[str, ...]:
        """Announce the interests, and return the names of the members that have not confirmed in time."""
        if timeout_s is None:
            timeout_s = self.settings.subscribe_timeout_s
        # Shielded, because several callers may share the announcement.
        return await asyncio.shield(self._schedule_announcement(self._within_deadline(timeout_s)))

    def _within_deadline(self, timeout_s: float) -> float:
        scope = scope_var.get()
        if scope is None or not scope.deadline_at:
            return timeout_s
        return max(0.0, min(timeout_s, scope.deadline_at - self._loop.time()))

    def _schedule_announcement(self, timeout_s: float | None) -> "asyncio.Task[tuple[str, ...]]":
        """Schedule one announcement for all changes of this loop iteration, because each sends the whole record."""
        task = self._announcements.get(timeout_s)
        if task is None:
            task = self._announcements[timeout_s] = start_task(self._announce_once(timeout_s), self._loop)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            task.add_done_callback(_retrieve_exception)
        return task

    async def _announce_once(self, timeout_s: float | None) -> tuple[str, ...]:
        await yield_to_loop()
        del self._announcements[timeout_s]  # later changes need a new announcement
        return await self._announce(timeout_s)


def _lost_members(former: View, view: View) -> list[str]:
    """Return the members that have died or restarted between two views, without leaving."""
    lost = []
    for node in view.changed_since(former):
        before, after = former.members.get(node), view.members.get(node)
        if before is None or before.status not in ("alive", "suspect"):
            continue
        if after is None or after.status == "dead" or after.incarnation[0] != before.incarnation[0]:
            lost.append(node)
    return lost


def _retrieve_exception(task: "asyncio.Task[Any]") -> None:
    """Retrieve the exception of an announcement that no caller awaits, so that asyncio does not report it."""
    if not task.cancelled():
        task.exception()


async def _invoke(incoming: Incoming) -> Any:
    result = incoming.handler(*incoming.arguments)
    return await result if inspect.isawaitable(result) else result


def _with_handlers(subscriptions: Iterable[Subscription[Any]]) -> "list[HandledSubscription]":
    """Return the subscriptions that have a handler. The first of them imports their class."""
    module = imported("fdn.events.handler_subscriptions")
    return [it for it in subscriptions if isinstance(it, module.HandledSubscription)] if module else []
