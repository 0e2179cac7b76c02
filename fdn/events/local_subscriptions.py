"""The index of this node's subscriptions: it matches subjects, and derives the interests that the node gossips.

An *interest* is a subscribed pattern with its queue group. In a queue group, only one member gets each event.
"""

import bisect
import collections
import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

from fdn.events.event_runs import SharedRun
from fdn.events.subscriptions import Subscription
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.offers import Interest
from fdn.messages.subject_matching import PatternTrie
from fdn.runtime.data.send_options import Key, key_of, rank_by

__all__ = ("LocalQueueGroup", "LocalSubscriptions", "SubjectSubscriptions")

_SUBJECTS_MAX: Final = 4096  # subjects whose matching subscriptions are cached
_PINS_MIN: Final = 16  # small, because an outdated pin holds its event in memory until the next sweep


class LocalQueueGroup:
    """The subscriptions of one queue group on this node. They take turns, and a key is hashed to one of them.

    Args:
        members: Each member, with its name in the rendezvous hashing of keys.
        blocked: The members that take no turn while another one does. They keep their keys.
        pins: The keys that stay with a member.
    """

    __slots__ = ("_hash_ids", "_members", "_next", "_pins")

    def __init__(
        self,
        members: Mapping[Subscription[Any], str],
        blocked: Collection[Subscription[Any]],
        pins: "KeyPins",
        first: int = 0,
    ) -> None:
        self._hash_ids = members
        self._pins = pins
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
        count, bodies = len(self._members), run.bodies
        # Read one whole cycle, then advance the rotation as if each event had been assigned singly.
        order = [self._next() for _ in range(count)]
        for _ in range(len(bodies) % count):
            self._next()
        return [(member, run.with_bodies(bodies[place::count])) for place, member in enumerate(order[: len(bodies)])]

    def next(self, meta: Mapping[int, Any] | None = None) -> Subscription[Any]:
        """Return the member for an event with this meta.

        A key gets its member even if that is full. Any other event gets the next member whose queue has free space, or
        simply the next member if all are full.
        """
        if meta and len(self._hash_ids) > 1 and (key := key_of(meta)) is not None:
            return self._member_of(key)
        for _ in self._members:
            member = self._next()
            if member.has_room:
                return member
        return self._next()

    def _member_of(self, key: Key) -> Subscription[Any]:
        pinned = self._pins.member_of(self._members[0].queue, key)
        if pinned is not None and pinned in self._hash_ids:
            return pinned
        rank = rank_by(key)
        return max(self._hash_ids, key=lambda it: rank(self._hash_ids[it]))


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
        plain: The subscriptions that are in no queue group. Each gets every event.
        groups: The queue groups by name. One member of each group gets an event.
    """

    __slots__ = ("groups", "plain")

    def __init__(self, plain: Sequence[Subscription[Any]], groups: dict[str, LocalQueueGroup]) -> None:
        self.plain = tuple(plain)
        self.groups = groups


class LocalSubscriptions:
    """The subscriptions of one node, indexed by pattern."""

    def __init__(self) -> None:
        self._all: dict[Subscription[Any], int] = {}  # oldest first, each with a unique number
        self.pins = KeyPins()
        # the number of announced subscriptions, by pattern and queue group
        self._interest_counts: collections.Counter[tuple[str, str]] = collections.Counter()
        self._latest_counts: collections.Counter[tuple[str, str]] = collections.Counter()  # those with `latest=True`
        self._interests: list[Interest] = []  # the keys of `_interest_counts`, sorted
        # The subscriptions that still get events, but are not announced.
        self._withdrawn: set[Subscription[Any]] = set()
        self._blocked: set[Subscription[Any]] = set()  # the group members whose clients do not reply
        self._patterns: PatternTrie[Subscription[Any]] = PatternTrie()
        self._groups: dict[tuple[Subscription[Any], ...], LocalQueueGroup] = {}
        self._changes = 0
        self._closed_counts = [0, 0, 0]  # the dropped, failed and expired events of closed subscriptions
        # The cache of `of`. The receive path in `fdn.events.pubsub` reads it directly.
        self.by_subject: dict[str, SubjectSubscriptions] = {}

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Subscription[Any]]:
        """Iterate over a snapshot of all subscriptions, oldest first."""
        return iter(tuple(self._all))

    def __contains__(self, subscription: Subscription[Any]) -> bool:
        return subscription in self._all

    def add(self, subscription: Subscription[Any]) -> bool:
        """Add a subscription. Return whether the node's interests may have changed."""
        self._all[subscription] = self._changes
        self._patterns.add(subscription.pattern, subscription)
        self._invalidate()
        return self._count(subscription, 1) or bool(self._blocked)

    def withdraw(self, subscription: Subscription[Any]) -> bool:
        """Stop announcing a subscription, but keep delivering to it. Return whether the interests may have changed."""
        if subscription in self._withdrawn or subscription not in self._all:
            return False
        self._withdrawn.add(subscription)
        return self._count(subscription, -1) or bool(self._blocked)

    def discard(self, subscription: Subscription[Any]) -> bool:
        """Remove a subscription. Return whether the node has lost an interest."""
        if subscription not in self._all:
            return False
        lost_interest = self.withdraw(subscription)
        del self._all[subscription]
        self._withdrawn.discard(subscription)
        self._blocked.discard(subscription)
        self._patterns.discard(subscription.pattern, subscription)
        for index, count in enumerate((subscription.dropped, subscription.failed, subscription.expired)):
            self._closed_counts[index] += count
        self._invalidate()
        return lost_interest

    def set_blocked(self, member: Subscription[Any], *, is_blocked: bool) -> bool:
        """Set whether the client of a group member is blocked. Return whether that is a change."""
        if member not in self._all or is_blocked == (member in self._blocked):
            return False
        self._blocked ^= {member}
        self._invalidate()
        return True

    def interests(self) -> tuple[Interest, ...]:
        """Return the sorted interests that this node announces to the cluster."""
        if not self._blocked:
            return tuple(self._interests)
        counts = collections.Counter((it.pattern, it.queue) for it in self._blocked - self._withdrawn)
        blocked = {key for key, count in counts.items() if count == self._interest_counts[key]}
        return tuple(
            Interest(it.pattern, it.queue, blocked=(it.pattern, it.queue) in blocked, latest=it.latest)
            for it in self._interests
        )

    def groups_of(self, pattern: str) -> list[str]:
        """Return the queue group of each announced subscription to exactly this pattern. Empty text is no group."""
        return [it.queue for it in self._all if it.pattern == pattern and it not in self._withdrawn]

    def matching(self, subject: str) -> list[Subscription[Any]]:
        """Return all local subscriptions that match a subject, with all members of each queue group."""
        return self._patterns.matching(subject)

    def of(self, subject: str) -> SubjectSubscriptions:
        """Return the local subscriptions that match a subject."""
        return self.by_subject.get(subject) or self._match(subject)

    def _match(self, subject: str) -> SubjectSubscriptions:
        plain: list[Subscription[Any]] = []
        members: dict[str, list[Subscription[Any]]] = {}
        for subscription in self._patterns.matching(subject):
            if subscription.queue:
                members.setdefault(subscription.queue, []).append(subscription)
            else:
                plain.append(subscription)
        if len(self.by_subject) >= _SUBJECTS_MAX:
            self.by_subject.clear()
        local = SubjectSubscriptions(plain, {name: self._group_of(tuple(group)) for name, group in members.items()})
        self.by_subject[subject] = local
        return local

    def counts(self) -> tuple[int, int, int]:
        """Return the numbers of dropped, failed and expired events, including those of closed subscriptions."""
        dropped, failed, expired = self._closed_counts
        for subscription in self._all:
            dropped += subscription.dropped
            failed += subscription.failed
            expired += subscription.expired
        return dropped, failed, expired

    def _count(self, subscription: Subscription[Any], change: int) -> bool:
        """Add `change` to the reference count of a subscription's interest.

        Return whether the interests have changed.
        """
        key = (subscription.pattern, subscription.queue)
        self._interest_counts[key] += change
        if subscription._is_latest and not subscription.queue:
            self._latest_counts[key] += change
        place = bisect.bisect_left(self._interests, key, key=lambda each: (each.pattern, each.queue))
        if not self._interest_counts[key]:
            del self._interest_counts[key], self._latest_counts[key], self._interests[place]
            return True
        interest = Interest(*key, latest=self._latest_counts[key] == self._interest_counts[key])
        if change > 0 and self._interest_counts[key] == 1:
            self._interests.insert(place, interest)
            return True
        former, self._interests[place] = self._interests[place], interest
        return former != interest

    def _invalidate(self) -> None:
        self._changes += 1
        self.by_subject.clear()
        self._groups.clear()

    def _group_of(self, members: tuple[Subscription[Any], ...]) -> LocalQueueGroup:
        # All subjects share one rotation. It starts at another member after each change, so that the first member is
        # not favoured.
        group_rotation = self._groups.get(members)
        if group_rotation is None:
            hash_ids = {it: str(self._all[it]) for it in members}
            group_rotation = self._groups[members] = LocalQueueGroup(hash_ids, self._blocked, self.pins, self._changes)
        return group_rotation
