"""Delivers this node's events to its own subscriptions, and waits for those that are full.

No flow lies between such a publisher and its subscription, so `LocalWaits` applies the rules of
`fdn.runtime.data.flow_credit` to the queue itself.
"""

import asyncio
import collections
import functools
import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.events.flows import ClientSender, EventFlows
from fdn.events.local_subscriptions import LocalSubscriptions
from fdn.events.queue import OverflowPolicy, QueuedEvent
from fdn.events.queue_groups import QueueGroup
from fdn.events.send_targets import IssueReceipt, SendTarget, too_slow
from fdn.events.subscriptions import Subscription
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.drop_log import DropLog
from fdn.messages.payloads import prepare_local_delivery
from fdn.messages.send_deadline import AtMostOnceDeadline, SoftDeadline, extended, send_deadline, wait_until
from fdn.messages.wait_graph import WaitGraph
from fdn.runtime.data.data_plane import NoTicket
from fdn.runtime.data.flow_accounts import NOTICE_INTERVAL_S
from fdn.runtime.data.send_options import event_id_of
from fdn.runtime.data.unsent import WaitingSenders
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.progress import EXHAUSTED, NORMAL, RECHECKS, Hop, Path, Report, cycle_error, is_exhausted

if TYPE_CHECKING:
    from fdn.events.key_handover import KeyHandover

__all__ = ("CrossedEvents", "LocalReceivers", "LocalWaits", "name_of")

_NO_TICKET: Final = NoTicket()
_EVENT: Final = int(Kind.EVENT)  # looking up an enum member costs as much as making an envelope
_GROUPS: Final = int(MetaKey.GROUPS)


def name_of(pattern: str) -> str:
    """Return the name of a subscription in the wait-for graph. It equals the title of a client's subscription."""
    return f"the subscription to {pattern}"


class LocalWaits:
    """Makes this node's publishers wait for its subscriptions.

    Attributes:
        graph: The node's wait-for graph.
        is_stuck: Returns whether `handler_stuck` names a subscription.
    """

    graph: WaitGraph
    is_stuck: Callable[[object], bool]

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # The last seen value of each queue's `taken_while_full`, and the time at which it was first seen.
        self._taken: weakref.WeakKeyDictionary[Subscription[Any], tuple[int, float]] = weakref.WeakKeyDictionary()

    def report(self, subscription: Subscription[Any], level: int = NORMAL) -> Report:
        """Return the report on a subscription. `level` is that of a flow into it."""
        paths = self.graph.paths_from(Hop(name_of(subscription.pattern), max(level, subscription._queue.level)))
        report = Report(subscription._is_read and not self.is_stuck(subscription), paths)
        # Neither a client's queue, which has another policy, nor a working cycle may make a publisher fail.
        if subscription.policy is not OverflowPolicy.WAIT or report.cycles:
            return report
        return report._replace(only_runs=self._loop.time() >= self._taken_at(subscription) + NOTICE_INTERVAL_S)

    def _taken_at(self, subscription: Subscription[Any]) -> float:
        """Return when a report has last found that the subscription had taken further events from its full queue."""
        taken, seen_at = self._taken.get(subscription, (0, -math.inf))
        if taken != subscription._queue.taken_while_full:
            seen_at = self._loop.time()
            self._taken[subscription] = subscription._queue.taken_while_full, seen_at
        return seen_at

    def hold_outsiders(self, subscriptions: Iterable[Subscription[Any]]) -> None:
        """Keep exactly the subscriptions of overfull cycles full, so that only those cycles can publish to them."""
        for subscription in subscriptions:
            if subscription._queue.full:
                subscription._queue.hold(is_held=subscription.full and self.report(subscription).holds_outsiders)

    async def wait(
        self, subscription: Subscription[Any], subject: str, blocks: Callable[[], bool], deadline_at: float
    ) -> None:
        """Wait until a subscription takes an event, which the caller must deliver before its next `await`.

        Raises:
            TimeoutError: The deadline has passed.
            Overloaded: The running handler belongs to a cycle that has used up its reserve.
        """
        woken = asyncio.Event()
        subscription._senders[woken] = None
        recheck_s = RECHECKS.first_s
        try:
            while blocks():
                report = self.report(subscription)
                senders = self.graph.senders(subject, subscription.pattern)
                cycle: Path = ()
                if senders:
                    self.graph.add(senders, subscription, functools.partial(self.report, subscription))
                    cycle = report.cycle_of(senders)
                if cycle and subscription._queue.level < EXHAUSTED:
                    subscription._queue.admits_one = True
                    return
                now = self._loop.time()
                is_ignored = report.only_runs and type(deadline_at) is AtMostOnceDeadline
                if report.makes_progress and not is_ignored and not is_exhausted(cycle):
                    deadline_at = extended(deadline_at, now)
                if now >= deadline_at:
                    raise cycle_error(cycle) if is_exhausted(cycle) else TimeoutError
                await wait_until(woken, deadline_at if senders is None else min(deadline_at, now + recheck_s))
                recheck_s = RECHECKS.after(recheck_s)
        finally:
            del subscription._senders[woken]


class CrossedEvents:
    """Drops the second copy of an at-most-once event that has reached this cluster over two links.

    Such an event has an *event id*, which it gets where its route forks. Each receiving node remembers the newest
    `ids_max` ids, because the copies may enter through different gateways. At-least-once events use the window of
    acknowledged delivery.
    """

    def __init__(self, ids_max: int) -> None:
        self._ids_max = ids_max
        self._seen: collections.OrderedDict[tuple[str, str, str], None] = collections.OrderedDict()

    def unseen(self, event: Envelope, targets: Sequence[Subscription[Any]]) -> Sequence[Subscription[Any]]:
        """Return the subscriptions for which an event is no second copy, and remember it."""
        if not (id := event_id_of(event.meta)) or MetaKey.CLUSTERS not in (event.meta or ()):
            return targets
        targets = [it for it in targets if (id, event.to, it.queue) not in self._seen]
        for subscription in targets:
            self._seen[id, event.to, subscription.queue] = None
        while len(self._seen) > self._ids_max:
            self._seen.popitem(last=False)
        return targets


class LocalReceivers:
    """The receivers of an event on its publisher's node. All methods belong to the data plane's loop.

    Args:
        timeout_s: How long a publisher waits for a subscription without progress.

    Attributes:
        waits: Makes publishers wait for the full subscriptions.
        subscriptions: The subscriptions of this node.
        crossed: Drops the second copies of events from other clusters.
        handover: Keeps the order of keys whose member leaves. Acknowledged delivery sets it.
        on_refused: Called for each at-least-once event of this node that a client of this node had no space for.
    """

    def __init__(
        self,
        node: str,
        here: LocalSubscriptions,
        flows: EventFlows,
        senders: WaitingSenders,
        drops: DropLog,
        crossed: CrossedEvents,
        timeout_s: float,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._node = node
        self.crossed = crossed
        self._here = self.subscriptions = here
        self._flows = flows
        self._senders = senders
        self._drops = drops
        self._timeout_s = timeout_s
        self._loop = loop
        self.waits = LocalWaits(loop)
        self.handover: KeyHandover | None = None
        self.on_refused: Callable[[], None] = lambda: None

    def may_take(self, group: str, subject: str) -> bool:
        """Return whether a member of a queue group can take an event now."""
        local_group = self._here.of(subject).groups.get(group)
        # None: the group has closed since the route was built
        return local_group is not None and local_group.has_space

    def can_queue(self, subject: str) -> bool:
        """Return whether all subscriptions of a subject have space, and run no handler during the delivery.

        Such a handler might be the publisher, and would then be entered a second time.
        """
        for subscription in self._here.of(subject).all:
            if subscription._queue.full or subscription._may_run_inline:
                return False
        return True

    def queue(self, event: Envelope, deadline_at: float) -> None:
        """Deliver an at-most-once event after `can_queue`. Its meta names its queue groups, as for another node."""
        prepare_local_delivery(event)
        delivery = QueuedEvent(event, self._node, deadline_at)
        local, meta = self._here.of(event.to), event.meta
        for subscription in local.selected(meta[_GROUPS], meta) if meta and _GROUPS in meta else local.plain:
            subscription.deliver(delivery, _NO_TICKET)

    async def send_acknowledged(
        self,
        event: Envelope,
        plain: bool,
        groups: Sequence[QueueGroup],
        deadline_at: float,
        issue: IssueReceipt | None = None,
        receipt: Receipt | None = None,
    ) -> bool:
        """Deliver an at-least-once event to subscriptions on this node, and wait while they are full.

        Args:
            plain: Whether the subscriptions without a queue group get the event.
            groups: The queue groups of which one local member gets the event.
            issue: Makes the receipt of an at-least-once event for one group.
            receipt: Ends when all subscriptions without a queue group have finished the event.

        Returns:
            False if no subscription matches, or all have closed during the wait.

        Raises:
            DeadlineExceeded: A subscription stayed full until the deadline.
        """
        target = SendTarget(self._node, plain, groups)
        target.issue = issue
        target.receipt = receipt
        target.is_acknowledged = True
        if issue and self.handover and (backlog := self.handover.must_wait_for(groups[0].name, event)):
            delivery = self._delivery_of(target, event, deadline_at)
            delivery.receipt = issue(delivery.envelope, groups[0].name, deadline_at)
            self.handover.hold(backlog, delivery, delivery.receipt)
            return True
        for waiting in self.try_send(target, event, deadline_at, None):
            with self._senders.waiting(Channel.EVENTS, (self._node,), event.to):
                await self.wait_and_send(waiting, event, deadline_at)
        if receipt is not None:
            receipt.handled()  # each subscription has added its own count
        return any(not subscription.closed for subscription in target.here)

    def try_send(
        self, target: SendTarget, event: Envelope, deadline_at: float, client: ClientSender | None
    ) -> list[SendTarget]:
        """Deliver an event to the local subscriptions that have space. Return a target for each one that must wait."""
        target.here = self._subscriptions_of(event, target)
        if target.options is not None and target.options.event_id:
            target.here = self.crossed.unseen(event, target.here)
        ready, waiting = [], []
        for subscription in target.here:
            if subscription._blocks(event, self._node, target.is_acknowledged) or (
                client and client.queues.must_wait(client.session, self._flows.to_subscription(subscription))
            ):
                waiting.append(target.only_for(subscription))
            else:
                ready.append(subscription)
        if ready:
            self.deliver(ready, target, event, deadline_at)
        return waiting

    async def wait_and_send(self, target: SendTarget, event: Envelope, deadline_at: float) -> None:
        """Wait until each subscription of a target can take the event, and deliver it."""
        kind = SoftDeadline if target.is_acknowledged else AtMostOnceDeadline
        ends_at = send_deadline(self._loop.time(), self._timeout_s, kind)
        # `here` is empty after a failover from another member of the group
        for subscription in target.here or self._subscriptions_of(event, target):
            blocks = functools.partial(subscription._blocks, event, self._node, target.is_acknowledged)
            try:
                await self.waits.wait(subscription, event.to, blocks, ends_at)
            except TimeoutError:
                raise too_slow("a subscription on this node took nothing in", target, event) from None
            self.deliver((subscription,), target, event, deadline_at)

    def _subscriptions_of(self, event: Envelope, target: SendTarget) -> Sequence[Subscription[Any]]:
        local = self._here.of(event.to)
        groups = [group for group in target.groups if group.name in local.groups]
        return (
            *(local.plain if target.plain else ()),
            *(local.groups[group.name].next(event.meta, target.is_acknowledged) for group in groups),
        )

    def _delivery_of(self, target: SendTarget, event: Envelope, deadline_at: float) -> QueuedEvent:
        envelope = Envelope(_EVENT, event.to, 0, 0, target.meta(event.meta), event.body)
        prepare_local_delivery(envelope)
        return QueuedEvent(envelope, self._node, deadline_at, None, target.is_acknowledged)

    def deliver(
        self, subscriptions: Sequence[Subscription[Any]], target: SendTarget, event: Envelope, deadline_at: float
    ) -> None:
        """Deliver an event to local subscriptions, in the form that it would have after crossing the network."""
        delivery = self._delivery_of(target, event, deadline_at)
        # A target with `issue` is for one queue group, so it has only one subscription.
        if target.issue is not None and subscriptions and not subscriptions[0].closed:
            delivery.receipt = target.issue(delivery.envelope, subscriptions[0].queue, deadline_at)
            self._here.pins.add(subscriptions[0], delivery.receipt)
        elif target.receipt is not None:
            delivery.receipt = target.receipt
            target.receipt.open += len(subscriptions)
        for subscription in subscriptions:
            subscription.deliver(delivery, _NO_TICKET)
        if delivery.is_refused:
            delivery.handled()
            self._drops.report("event", event.to, "a client makes no progress, and its queue is at its limit")
            self.on_refused()
        elif target.issue is not None and self.handover is not None:
            self.handover.track(subscriptions[0], delivery)
