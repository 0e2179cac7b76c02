"""The index of this node's subscriptions: it matches subjects, and derives the interests that the node gossips.

An *interest* is a subscribed pattern with its queue group. In a queue group, only one member gets each event.
"""

import bisect
import collections
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, Final

from fdn.events.event_runs import SharedRun
from fdn.events.subscriptions import Subscription
from fdn.messages.offers import Interest
from fdn.messages.subject_matching import PatternTrie

__all__ = ("LocalQueueGroup", "LocalSubscriptions", "SubjectSubscriptions")

_SUBJECTS_MAX: Final = 4096  # subjects whose matching subscriptions are cached


class LocalQueueGroup:
    """A round-robin rotation over the subscriptions of one queue group on this node."""

    __slots__ = ("_members", "_next")

    def __init__(self, members: Sequence[Subscription[Any]], first: int = 0) -> None:
        first %= len(members)
        self._members = (*members[first:], *members[:first])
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

    def next(self) -> Subscription[Any]:
        """Return the next member whose queue has free space, or simply the next member if all are full."""
        for _ in self._members:
            member = self._next()
            if member.has_room:
                return member
        return self._next()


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
        # An ordered set.
        self._all: dict[Subscription[Any], None] = {}
        # the number of announced subscriptions, by pattern and queue group
        self._interest_counts: collections.Counter[tuple[str, str]] = collections.Counter()
        self._interests: list[Interest] = []  # the keys of `_interest_counts`, sorted
        # The subscriptions that still get events, but are not announced.
        self._withdrawn: set[Subscription[Any]] = set()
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
        """Add a subscription. Return whether the node has gained an interest."""
        self._all[subscription] = None
        self._patterns.add(subscription.pattern, subscription)
        self._invalidate()
        return self._count(subscription, 1)

    def withdraw(self, subscription: Subscription[Any]) -> bool:
        """Stop announcing a subscription, but keep delivering to it. Return whether the node has lost an interest."""
        if subscription in self._withdrawn or subscription not in self._all:
            return False
        self._withdrawn.add(subscription)
        return self._count(subscription, -1)

    def discard(self, subscription: Subscription[Any]) -> bool:
        """Remove a subscription. Return whether the node has lost an interest."""
        if subscription not in self._all:
            return False
        lost_interest = self.withdraw(subscription)
        del self._all[subscription]
        self._withdrawn.discard(subscription)
        self._patterns.discard(subscription.pattern, subscription)
        for index, count in enumerate((subscription.dropped, subscription.failed, subscription.expired)):
            self._closed_counts[index] += count
        self._invalidate()
        return lost_interest

    def interests(self) -> tuple[Interest, ...]:
        """Return the sorted interests that this node announces to the cluster."""
        return tuple(self._interests)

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
        place = bisect.bisect_left(self._interests, key, key=lambda each: (each.pattern, each.queue))
        if not self._interest_counts[key]:
            del self._interest_counts[key], self._interests[place]
            return True
        is_new = change > 0 and self._interest_counts[key] == 1
        if is_new:
            self._interests.insert(place, Interest(*key))
        return is_new

    def _invalidate(self) -> None:
        self._changes += 1
        self.by_subject.clear()
        self._groups.clear()

    def _group_of(self, members: tuple[Subscription[Any], ...]) -> LocalQueueGroup:
        # All subjects share one rotation. It starts at another member after each change, so that the first member is
        # not favoured.
        group_rotation = self._groups.get(members)
        if group_rotation is None:
            group_rotation = self._groups[members] = LocalQueueGroup(members, self._changes)
        return group_rotation
