"""Keeps the order of a key's at-least-once events when a member leaves its queue group.

After a subscription has ended, a key's new events wait until that member has handled or returned all older ones. The
returned and the waiting events then move together, in order: to another member on this node, or else back to their
senders. A draining node's own subscriptions leave likewise, if another node has a member.

If the group has no member left, the move waits `delivery.retransmit_min_s` for the events that are still under way.
Otherwise a successor on this node would get those events before the senders have redelivered the older ones.

The node tracks a client's unhandled events as they arrive. It collects those of its own subscription only when that
subscription leaves, so that its events pay nothing before.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from fdn.events.local_subscriptions import LocalSubscriptions
from fdn.events.queue import QueuedEvent, UnlimitedTicket
from fdn.events.subscriptions import Subscription
from fdn.messages.delivery_receipt import Receipt, attempt_of
from fdn.runtime.data.send_options import Key, key_of
from fdn.scopes.background import cancel
from fdn.settings import DeliverySettings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.wildcards import includes

__all__ = ("KeyBacklog", "KeyHandover")

_log: Final = logging.getLogger(__name__)


class KeyBacklog:
    """The unhandled events of one key at one subscription.

    Attributes:
        events: All these events, oldest first.
        waiting: The events that wait for the move, because they are new or the member has returned them.
        lingers: Whether the move waits for the events that are under way.
        is_revoked: Whether an event has gone back to its sender, so that the waiting events must follow it there.
        timer: Ends the wait after `delivery.member_wait_s` without a handled event, or ends the lingering.
    """

    __slots__ = ("events", "is_revoked", "key", "lingers", "member", "timer", "waiting")

    def __init__(self, member: Subscription[Any], key: Key) -> None:
        self.member = member
        self.key = key
        self.events: dict[Receipt, QueuedEvent] = {}
        self.waiting: set[Receipt] = set()
        self.lingers = False
        self.is_revoked = False
        self.timer: asyncio.TimerHandle | None = None


class KeyHandover:
    """The key backlogs of one node's clients and leaving subscriptions. All methods belong to the data plane's loop.

    Attributes:
        on_given_back: Called after events have been given back, so that no newer event precedes their redelivery.
        has_other_member: Returns whether another node can take a message, by its kind, subject and group.
        is_key_elsewhere: Returns whether a member on another node owns a key, by group, key and subject.
    """

    def __init__(self, here: LocalSubscriptions, settings: DeliverySettings, loop: asyncio.AbstractEventLoop) -> None:
        self._here = here
        self._settings = settings
        self._loop = loop
        self._by_key: dict[tuple[str, Key], list[KeyBacklog]] = {}  # members of a group may differ in their patterns
        self._by_receipt: dict[Receipt, KeyBacklog] = {}
        self._draining: set[Subscription[Any]] = set()  # the open subscriptions that leave with this node
        self._waiting = 0
        self._waiting_bytes = 0
        self.on_given_back: Callable[[], None] = lambda: None
        self.has_other_member: Callable[[int, str, str], bool] = lambda *_: False
        self.is_key_elsewhere: Callable[[str, Key, str], bool] = lambda *_: False

    def backlog_of(self, group: str, key: Key | None, subject: str) -> KeyBacklog | None:
        """Return the backlog that a new event must follow, or None."""
        if key and self._by_key:
            for backlog in self._by_key.get((group, key), ()):
                if includes(backlog.member.pattern, subject):
                    return backlog
        return None

    def is_here(self, group: str, key: Key | None, subject: str) -> bool:
        """Return whether a member on this node has unhandled events that a new event must follow."""
        if not key:
            return False
        member = self._here.pins.member_of(group, key)
        if member is not None and not member.closed and includes(member.pattern, subject):
            return True
        return self.backlog_of(group, key, subject) is not None

    def must_wait_for(self, group: str, event: Envelope) -> KeyBacklog | None:
        """Return the backlog of a leaving member that a new event must wait for, or None."""
        backlog = self.backlog_of(group, key_of(event.meta), event.to) if self._by_key else None
        if backlog is None and self._draining:
            backlog = self._backlog_to_return(group, event)
        if backlog is None or not (backlog.member.closed or backlog.waiting or self._leaves_node(backlog, event.to)):
            return None
        # Half of the limits, because the sender must still have its copy when the event is given back.
        if 2 * self._waiting >= self._settings.unhandled_max:
            self._stop_waiting(backlog, "unhandled_max")
        elif 2 * self._waiting_bytes >= self._settings.unhandled_bytes_max:
            self._stop_waiting(backlog, "unhandled_bytes_max")
        else:
            return backlog
        return None

    def hold(self, backlog: KeyBacklog, delivery: QueuedEvent, receipt: Receipt) -> None:
        """Keep a new event until its key moves."""
        delivery.envelope.body = delivery.envelope.body.copy()  # frees the received frame
        self._add(backlog, delivery, receipt)
        self._set_waiting(backlog, receipt)
        if len(backlog.events) == 1:
            # Deferred, because the event's ACK must precede its return.
            backlog.timer = self._loop.call_later(0, self._move_if_finished, backlog)
        elif backlog.timer is None:
            self._restart_timer(backlog)

    def track(self, member: Subscription[Any], delivery: QueuedEvent) -> None:
        """Note that a subscription has queued an event."""
        receipt = delivery.receipt
        if receipt is None or not (member._is_for_client or member in self._draining):
            return
        if not (member.queue and receipt.group):
            return
        if delivery.is_refused or receipt.open <= 0 or not (key := key_of(receipt.envelope.meta)):
            return
        self._add(self._backlog_at(member, key), delivery, receipt)

    def on_leaving(self, member: Subscription[Any], unhandled: Iterable[tuple[Receipt, str]]) -> None:
        """Track the events of this node's own subscription, because it has ended or the node drains.

        Args:
            unhandled: The open receipts of the member's group, oldest first, each with its sender's node id.
        """
        if not member.closed:
            self._draining.add(member)
        for receipt, origin in unhandled:
            envelope = receipt.envelope
            if envelope.kind != Kind.EVENT or receipt.keeper is not None or not (key := key_of(envelope.meta)):
                continue
            holder = self._here.pins.member_of(member.queue, key) or member
            is_elsewhere = holder is not member and includes(holder.pattern, envelope.to)
            if includes(member.pattern, envelope.to) and not is_elsewhere:
                delivery = QueuedEvent(envelope, origin, receipt.deadline_at, receipt, is_acknowledged=True)
                self._add(self._backlog_at(member, key), delivery, receipt)

    def on_joined(self) -> None:
        """Pass the lingering events to a new member on this node."""
        for backlog in [it for backlogs in self._by_key.values() for it in backlogs if it.lingers]:
            self._move_if_finished(backlog)

    def takes_back(self, receipt: Receipt) -> bool:
        """Keep an event that a leaving member returns. Return False if its sender must get it instead."""
        backlog = self._by_receipt[receipt]
        if not backlog.member.closed:
            return False
        self._set_waiting(backlog, receipt)
        self._move_if_finished(backlog)
        return True

    def on_end(self, receipt: Receipt) -> None:
        """Forget an event that is handled, or that its sender has got back."""
        backlog = self._by_receipt[receipt]
        self._remove(backlog, receipt)
        backlog.is_revoked |= receipt.revoked
        if backlog.timer is not None and not backlog.lingers:
            self._restart_timer(backlog)
        self._move_if_finished(backlog)

    def _leaves_node(self, backlog: KeyBacklog, subject: str) -> bool:
        """Return whether a key moves to another node, because this node drains."""
        return backlog.member in self._draining and self.has_other_member(Kind.EVENT, subject, backlog.member.queue)

    def _backlog_to_return(self, group: str, event: Envelope) -> KeyBacklog | None:
        """Return an empty backlog for an event that a draining node must return, because its key may have moved."""
        key = key_of(event.meta)
        member = next((it for it in self._here.matching(event.to) if it.queue == group and it in self._draining), None)
        if key and member is not None and self.has_other_member(Kind.EVENT, event.to, group):
            return self._backlog_at(member, key)
        return None

    def _backlog_at(self, member: Subscription[Any], key: Key) -> KeyBacklog:
        backlogs = self._by_key.setdefault((member.queue, key), [])
        backlog = next((it for it in backlogs if it.member is member), None)
        if backlog is None:
            backlogs.append(backlog := KeyBacklog(member, key))
        return backlog

    def _add(self, backlog: KeyBacklog, delivery: QueuedEvent, receipt: Receipt) -> None:
        backlog.events[receipt] = delivery
        self._by_receipt[receipt] = backlog
        receipt.keeper = self

    def _set_waiting(self, backlog: KeyBacklog, receipt: Receipt) -> None:
        if receipt not in backlog.waiting:
            backlog.waiting.add(receipt)
            self._waiting += 1
            self._waiting_bytes += len(receipt.envelope.body)

    def _remove(self, backlog: KeyBacklog, receipt: Receipt) -> None:
        del backlog.events[receipt], self._by_receipt[receipt]
        receipt.keeper = None
        if receipt in backlog.waiting:
            backlog.waiting.remove(receipt)
            self._waiting -= 1
            self._waiting_bytes -= len(receipt.envelope.body)

    def _restart_timer(self, backlog: KeyBacklog) -> None:
        cancel(backlog.timer)
        backlog.timer = self._loop.call_later(
            self._settings.member_wait_s, self._stop_waiting, backlog, "member_wait_s"
        )

    def _stop_waiting(self, backlog: KeyBacklog, setting: str) -> None:
        if not backlog.member.closed:
            # The member takes the events itself, and its queue paces their senders.
            self._draining.discard(backlog.member)
            self._move(backlog)
            return
        _log.warning(
            "new events of the key %r overtake the %d event(s) that a draining member of the group %s has not handled: "
            "finish its backlog sooner, or raise delivery.%s",
            backlog.key,
            len(backlog.events) - len(backlog.waiting),
            backlog.member.queue,
            setting,
        )
        self._move(backlog)

    def _move_if_finished(self, backlog: KeyBacklog) -> None:
        if len(backlog.waiting) < len(backlog.events):
            return
        if backlog.is_revoked or not backlog.events or self._has_successor(backlog):
            self._move_and_report(backlog)
        elif not backlog.lingers:
            backlog.lingers = True
            cancel(backlog.timer)
            backlog.timer = self._loop.call_later(self._settings.retransmit_min_s, self._move_and_report, backlog)

    def _has_successor(self, backlog: KeyBacklog) -> bool:
        group = backlog.member.queue
        subjects = dict.fromkeys(it.envelope.to for it in backlog.events)
        return any(group in self._here.of(it).groups or self.has_other_member(Kind.EVENT, it, group) for it in subjects)

    def _move_and_report(self, backlog: KeyBacklog) -> None:
        if self._move(backlog):
            self.on_given_back()

    def _move(self, backlog: KeyBacklog) -> bool:
        """End a backlog, and pass its waiting events on in their order. Return whether a sender gets any back."""
        cancel(backlog.timer)
        selector = backlog.member.queue, backlog.key
        self._by_key[selector].remove(backlog)
        if not self._by_key[selector]:
            del self._by_key[selector]
        moving = [(receipt, it) for receipt, it in backlog.events.items() if receipt in backlog.waiting]
        may_stay = not (backlog.is_revoked or any(self._leaves_node(backlog, it.envelope.to) for _, it in moving))
        if may_stay and backlog.member._is_for_client:  # the client may have taken the key to another node
            may_stay = not any(self.is_key_elsewhere(*selector, it.envelope.to) for _, it in moving)
        for receipt in tuple(backlog.events):
            self._remove(backlog, receipt)
        declined = [receipt for receipt, delivery in moving if not (may_stay and self._deliver_here(delivery, receipt))]
        for receipt in declined:
            receipt.give_back()
        return bool(declined)

    def _deliver_here(self, delivery: QueuedEvent, receipt: Receipt) -> bool:
        """Queue an event at another member on this node. Return False if no member takes it."""
        envelope = delivery.envelope
        group = self._here.of(envelope.to).groups.get(receipt.group)
        attempt = attempt_of(envelope.meta)
        # The sender gives up an event that ends one client after another.
        if group is None or attempt >= self._settings.receivers_max:
            return False
        if receipt.begun:
            envelope = msgspec.structs.replace(envelope, meta={**(envelope.meta or {}), int(MetaKey.ATTEMPT): attempt})
            receipt.begun = False
        delivery = msgspec.structs.replace(delivery, envelope=envelope)
        member = group.next(envelope.meta, is_acknowledged=True)
        self._here.pins.add(member, receipt)
        member.deliver(delivery, UnlimitedTicket())
        self.track(member, delivery)
        return not delivery.is_refused
