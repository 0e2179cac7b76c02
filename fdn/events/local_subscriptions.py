"""The index of this node's subscriptions: it matches subjects, and derives the interests that the node gossips.

An *interest* is a subscribed pattern with its queue group. In a queue group, only one member gets each event.
"""

import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.events.event_runs import SharedRun
from fdn.events.queue_groups import member_name
from fdn.events.send_targets import PLAIN_GROUP
from fdn.events.subscriptions import Subscription
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.offers import Interest, Subscriber
from fdn.messages.subject_matching import PatternTrie
from fdn.runtime.data.send_options import Key, key_of, node_of_key

__all__ = ("LocalQueueGroup", "LocalSubscriptions", "SubjectSubscriptions")

_SUBJECTS_MAX: Final = 4096  # subjects whose matching subscriptions are cached
_PINS_MIN: Final = 16  # small, because an outdated pin holds its event in memory until the next sweep


class LocalQueueGroup:
    """The subscriptions of one queue group on this node. `fdn.events.queue_groups` has the rule of the choice.

    Args:
        owners: By name, the members that own keys.
        blocked: The members that take no turn while another one does. They keep their keys.
        pins: The keys that stay with a member.
    """

    __slots__ = ("_all", "_members", "_names", "_next", "_owners", "_pins", "members", "reporting")

    def __init__(
        self,
        members: Sequence[Subscription[Any]],
        owners: Mapping[str, Subscription[Any]],
        blocked: Collection[Subscription[Any]],
        pins: "KeyPins",
        first: int = 0,
    ) -> None:
        self.members = tuple(members)
        self._all = frozenset(members)
        self._owners = owners
        self._names = tuple(owners)
        self._pins = pins
        self.reporting: LocalQueueGroup | None = None  # as in `QueueGroup`
        order = tuple(it for it in members if it not in blocked) or tuple(members)
        first %= len(order)
        self._members = (*order[first:], *order[:first])
        self._next = itertools.cycle(self._members).__next__

    @property
    def has_space(self) -> bool:
        """Whether any member's queue has free space."""
        return any(member.has_room for member in self._members)

    def takes(self, count: int, size: int) -> bool:
        """Return whether every member's queue has space for `count` events with `size` bytes in total."""
        return all(member._takes(count, size) for member in self._members)

    def distribute(self, run: SharedRun) -> list[tuple[Subscription[Any], SharedRun]]:
        """Split events among the members by round robin, and return each member with its share."""
        count = len(self._members)
        if count == 1:
            return [(self._members[0], run)]
        # Read one whole cycle, then advance the rotation as if each event had been assigned singly.
        order = [self._next() for _ in range(count)]
        for _ in range(run.count % count):
            self._next()
        return [(member, run[place::count]) for place, member in enumerate(order[: run.count])]

    def next(self, meta: Mapping[int, Any] | None = None, is_acknowledged: bool = False) -> Subscription[Any]:
        """Return the member for an event with this meta.

        A key gets its member even if that is full. Any other event gets the next member whose queue has free space, or
        simply the next member if all are full.
        """
        if is_acknowledged and self.reporting is not None:
            return self.reporting.next(meta)
        if len(self.members) == 1:
            return self.members[0]
        if meta and (key := key_of(meta)) is not None:
            return self._member_of(key)
        for _ in self._members:
            member = self._next()
            if member.has_room:
                return member
        return self._next()

    def _member_of(self, key: Key) -> Subscription[Any]:
        pinned = self._pins.member_of(self._members[0].queue, key)
        return pinned if pinned is not None and pinned in self._all else self._owners[node_of_key(key, self._names)]


class KeyPins:
    """Keeps each key with the group member that has its unhandled at-least-once events, when further members join."""

    def __init__(self) -> None:
        self._newest: dict[tuple[str, Key], tuple[Subscription[Any], Receipt]] = {}
        self._sweep_at = _PINS_MIN

    def add(self, member: Subscription[Any], receipt: Receipt) -> None:
        """Note that a member gets an event."""
        if member.queue and (key := key_of(receipt.envelope.meta)) is not None:
            self._newest[member.queue, key] = member, receipt
            if len(self._newest) >= self._sweep_at:
                self._newest = {pinned: it for pinned, it in self._newest.items() if it[1].open > 0}
                self._sweep_at = max(_PINS_MIN, 2 * len(self._newest))

    def member_of(self, group: str, key: Key) -> Subscription[Any] | None:
        """Return the member that has yet to handle the newest event of a key, or None."""
        pin = self._newest.get((group, key))
        return pin[0] if pin is not None and pin[1].open > 0 else None


class SubjectSubscriptions:
    """The subscriptions of this node that match one subject.

    Attributes:
        all: All these subscriptions.
        plain: The subscriptions that are in no queue group. Each gets every event.
        groups: The queue groups by name. One member of each group gets an event.
    """

    __slots__ = ("all", "groups", "plain")

    def __init__(self, plain: Sequence[Subscription[Any]], groups: dict[str, LocalQueueGroup]) -> None:
        self.plain = tuple(plain)
        self.groups = groups
        self.all = (*plain, *(member for group in groups.values() for member in group.members))

    def selected(
        self, names: Sequence[str], meta: Mapping[int, Any], is_acknowledged: bool = False
    ) -> list[Subscription[Any]]:
        """Return the receivers of an event for the named groups: one member of each, or all of `PLAIN_GROUP`."""
        members = [self.groups[it].next(meta, is_acknowledged) for it in dict.fromkeys(names) if it in self.groups]
        return [*self.plain, *members] if PLAIN_GROUP in names else members


class LocalSubscriptions:
    """The subscriptions of one node, indexed by pattern. `node` is that node's id."""

    def __init__(self, node: str = "") -> None:
        self._node = node
        self._all: dict[Subscription[Any], None] = {}  # oldest first
        self.pins = KeyPins()
        # The announced subscriptions, by pattern and queue group.
        self._announced: dict[tuple[str, str], dict[Subscription[Any], None]] = {}
        self._interests: dict[tuple[str, str], Interest] = {}  # of `_announced`, apart from the outdated keys
        self._is_sorted = True  # of `_interests`
        self._untaken: dict[Interest, bool] = {}  # see `take_changes`
        self._outdated: set[tuple[str, str]] = set()
        self._lost: dict[str, Interest] = {}  # the clients' lost subscriptions, by `Subscriber.id`
        self._own_members: set[tuple[str, str]] = set()  # the group and the `Subscriber.id` of this node's own members
        self._drains = False
        # The subscriptions that still get events, but are not announced.
        self._withdrawn: set[Subscription[Any]] = set()
        self._blocked: set[Subscription[Any]] = set()  # the group members whose clients do not reply
        self._patterns: PatternTrie[Subscription[Any]] = PatternTrie()
        self._groups: dict[tuple[Subscription[Any], ...], LocalQueueGroup] = {}
        self._changes = 0
        self._closed_counts = [0, 0, 0]  # the dropped, failed and expired events of closed subscriptions
        # The cache of `of`. The receive path in `fdn.events.pubsub` reads it directly.
        self.by_subject: dict[str, SubjectSubscriptions] = {}
        self._by_matches: dict[tuple[Subscription[Any], ...], SubjectSubscriptions] = {}  # the values of `by_subject`

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Subscription[Any]]:
        """Iterate over a snapshot of all subscriptions, oldest first."""
        return iter(tuple(self._all))

    def __contains__(self, subscription: Subscription[Any]) -> bool:
        return subscription in self._all

    def add(self, subscription: Subscription[Any]) -> bool:
        """Add a subscription. Return whether the node's interests may have changed."""
        if subscription.queue and not subscription._subscriber.epoch:
            ids = (f"#{number}" if number else "" for number in itertools.count())
            free = next(it for it in ids if (subscription.queue, it) not in self._own_members)
            self._own_members.add((subscription.queue, free))
            subscription._subscriber = Subscriber(free)
        self._all[subscription] = None
        self._patterns.add(subscription.pattern, subscription)
        self._invalidate()
        others = self._announced.setdefault((subscription.pattern, subscription.queue), {})
        is_change = self._note_change(subscription, others)
        others[subscription] = None
        return is_change

    def withdraw(self, subscription: Subscription[Any]) -> bool:
        """Stop announcing a subscription, but keep delivering to it. Return whether the interests may have changed."""
        if subscription in self._withdrawn or subscription not in self._all:
            return False
        self._withdrawn.add(subscription)
        others = self._announced[subscription.pattern, subscription.queue]
        del others[subscription]
        if not others:
            del self._announced[subscription.pattern, subscription.queue]
        return self._note_change(subscription, others)

    def add_lost(self, subscription: Subscription[Any], count_max: int) -> Interest:
        """Announce a client's subscription as lost, until `discard_lost`. Beyond `count_max`, forget the oldest one."""
        self.withdraw(subscription)
        lost = Interest(subscription.pattern, members=(subscription._subscriber,), lost=True)
        self._replace(self._lost.get(subscription._subscriber.id), lost)
        self._lost[subscription._subscriber.id] = lost
        if len(self._lost) > count_max:
            self.discard_lost(next(iter(self._lost.values())))
        return lost

    def discard_lost(self, lost: Interest) -> bool:
        """Forget a result of `add_lost`. Return whether the interests have changed."""
        if is_listed := self._lost.get(lost.members[0].id) is lost:
            self._replace(self._lost.pop(lost.members[0].id), None)
        return is_listed

    def set_draining(self, drains: bool) -> None:
        """Set whether the node drains. Of its group members, only clients then own keys, as publishers assume."""
        if drains != self._drains:
            self._drains = drains
            self._invalidate()

    def discard(self, subscription: Subscription[Any]) -> bool:
        """Remove a subscription. Return whether the node has lost an interest."""
        if subscription not in self._all:
            return False
        lost_interest = self.withdraw(subscription)
        del self._all[subscription]
        self._own_members.discard((subscription.queue, subscription._subscriber.id))
        self._withdrawn.discard(subscription)
        self._blocked.discard(subscription)
        self._patterns.discard(subscription.pattern, subscription)
        for index, count in enumerate((subscription.dropped, subscription.failed, subscription.expired)):
            self._closed_counts[index] += count
        self._invalidate()
        return lost_interest

    def set_blocked(self, member: Subscription[Any], *, is_blocked: bool) -> bool:
        """Set whether a group member is blocked. Return whether that is a change."""
        if member not in self._all or is_blocked == (member in self._blocked):
            return False
        self._blocked ^= {member}
        self._outdated.add((member.pattern, member.queue))
        self._invalidate()
        return True

    def interests(self) -> tuple[Interest, ...]:
        """Return the interests that this node announces to the cluster: the sorted ones, and then the lost ones."""
        self._refresh()
        if not self._is_sorted:
            self._interests, self._is_sorted = {key: self._interests[key] for key in sorted(self._interests)}, True
        return (*self._interests.values(), *self._lost.values())

    def take_changes(self) -> dict[Interest, bool]:
        """Return the changes of `interests` since the last call: True for a new one, and False for a removed one."""
        self._refresh()
        changes, self._untaken = self._untaken, {}
        return changes

    def groups_of(self, pattern: str) -> list[str]:
        """Return the queue group of each announced subscription to exactly this pattern. Empty text is no group."""
        return [it.queue for it in self._all if it.pattern == pattern and it not in self._withdrawn]

    def matching(self, subject: str) -> list[Subscription[Any]]:
        """Return all local subscriptions that match a subject, with all members of each queue group."""
        return self._patterns.matching(subject)

    def of(self, subject: str) -> SubjectSubscriptions:
        """Return the local subscriptions that match a subject. Subjects with the same matches share the result."""
        local = self.by_subject.get(subject)
        if local is None:
            if len(self.by_subject) >= _SUBJECTS_MAX:
                self.by_subject.clear()
                self._by_matches.clear()
            found = tuple(self._patterns.matching(subject))
            local = self.by_subject[subject] = self._by_matches.get(found) or self._divide(found)
        return local

    def _divide(self, found: tuple[Subscription[Any], ...]) -> SubjectSubscriptions:
        members: dict[str, list[Subscription[Any]]] = {}
        for subscription in found:
            members.setdefault(subscription.queue, []).append(subscription)
        plain = members.pop("", ())
        groups = {name: self._group_of(tuple(group)) for name, group in members.items()}
        return self._by_matches.setdefault(found, SubjectSubscriptions(plain, groups))

    def counts(self) -> tuple[int, int, int]:
        """Return the numbers of dropped, failed and expired events, including those of closed subscriptions."""
        dropped, failed, expired = self._closed_counts
        for subscription in self._all:
            dropped += subscription.dropped
            failed += subscription.failed
            expired += subscription.expired
        return dropped, failed, expired

    def _note_change(self, subscription: Subscription[Any], others: Collection[Subscription[Any]]) -> bool:
        """Note that a subscription joins or leaves the `others` of its interest. Return whether that may change it."""
        is_listed = subscription.queue or subscription._subscriber.epoch
        if not is_listed and any(
            not it._subscriber.epoch and it._is_latest == subscription._is_latest for it in others
        ):
            return False
        self._outdated.add((subscription.pattern, subscription.queue))
        return True

    def _refresh(self) -> None:
        for key in sorted(self._outdated):
            before = self._interests.get(key)
            if key in self._announced:
                self._interests[key] = self._interest_of(*key)
                self._is_sorted &= before is not None
            else:
                self._interests.pop(key, None)
            self._replace(before, self._interests.get(key))
        self._outdated.clear()

    def _replace(self, before: Interest | None, after: Interest | None) -> None:
        for interest, is_new in ((before, False), (after, True)):
            # A change cancels the opposite one, which bounds the changes on a node that never takes them.
            if interest is not None and self._untaken.pop(interest, None) is None:
                self._untaken[interest] = is_new

    def _interest_of(self, pattern: str, queue: str) -> Interest:
        subscriptions = self._announced[pattern, queue]
        members = dict.fromkeys(
            msgspec.structs.replace(it._subscriber, blocked=True) if it in self._blocked else it._subscriber
            for it in subscriptions
        )
        return Interest(
            pattern,
            queue,
            blocked=all(it.blocked for it in members),
            latest=not queue and all(it._is_latest for it in subscriptions),
            members=() if list(members) == [Subscriber()] else tuple(members),
        )

    def _invalidate(self) -> None:
        self._changes += 1
        self.by_subject.clear()
        self._by_matches.clear()
        self._groups.clear()

    def _group_of(self, members: tuple[Subscription[Any], ...]) -> LocalQueueGroup:
        # All subjects share one rotation. It starts at another member after each change, so that the first member is
        # not favoured.
        group_rotation = self._groups.get(members)
        if group_rotation is None:
            owners = [it for it in members if it._subscriber.epoch or not self._drains] or members
            by_name = {member_name(self._node, it._subscriber): it for it in owners}
            group_rotation = LocalQueueGroup(members, by_name, self._blocked, self.pins, self._changes)
            self._groups[members] = group_rotation
            reporting = tuple(it for it in members if not it._subscriber.is_mute)
            if 0 < len(reporting) < len(members):
                group_rotation.reporting = self._group_of(reporting)
        return group_rotation
