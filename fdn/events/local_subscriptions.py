"""This node's subscriptions: it matches events to them, and derives the interests that the cluster is told."""

import bisect
import collections
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, Final

from msgspec import Raw

from fdn.events.subscriptions import Subscription
from fdn.messages.offers import Interest
from fdn.messages.subjects import Patterns

__all__ = ("Local", "LocalSubscriptions", "Turns")

_SUBJECTS_MAX: Final = 4096  # subjects whose subscriptions are remembered


class Turns:
    """The members of one queue group on this node."""

    __slots__ = ("_members", "_next")

    def __init__(self, members: Sequence[Subscription[Any]], first: int = 0) -> None:
        first %= len(members)
        self._members = (*members[first:], *members[:first])
        self._next = itertools.cycle(self._members).__next__

    @property
    def has_room(self) -> bool:
        """Whether any of them has room."""
        return any(member.has_room for member in self._members)

    def takes(self, count: int, size: int) -> bool:
        """Return whether each of them has room for some events with `size` bytes in all."""
        return all(member._takes(count, size) for member in self._members)

    def deal(self, bodies: Sequence[Raw]) -> list[tuple[Subscription[Any], Sequence[Raw]]]:
        """Return each member's share of some events, as if each event had taken its turn."""
        count = len(self._members)
        order = [self._next() for _ in range(count)]
        for _ in range(len(bodies) % count):
            self._next()
        return [(member, bodies[place::count]) for place, member in enumerate(order[: len(bodies)])]

    def next(self) -> Subscription[Any]:
        """The one whose turn it is; one that has room, if there is any."""
        for _ in self._members:
            member = self._next()
            if member.has_room:
                return member
        return self._next()


class Local:
    """The subscriptions here that match one subject.

    Attributes:
        plain: Those in no queue group: each gets every event.
        groups: By name: one of each gets an event.
    """

    __slots__ = ("groups", "plain")

    def __init__(self, plain: Sequence[Subscription[Any]], groups: dict[str, Turns]) -> None:
        self.plain = tuple(plain)
        self.groups = groups


class LocalSubscriptions:
    """The subscriptions of one node, indexed by pattern."""

    def __init__(self) -> None:
        self._all: dict[Subscription[Any], None] = {}
        self._wanted: collections.Counter[tuple[str, str]] = collections.Counter()  # by pattern and queue group
        self._interests: list[Interest] = []  # the keys of `_wanted`, sorted
        self._withdrawn: set[Subscription[Any]] = set()
        self._patterns: Patterns[Subscription[Any]] = Patterns()
        self._turns: dict[tuple[Subscription[Any], ...], Turns] = {}
        self._changes = 0
        self._gone = [0, 0, 0]  # dropped, failed and expired in subscriptions that were closed
        self.by_subject: dict[str, Local] = {}

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Subscription[Any]]:
        """All, in the order of their making; it may change meanwhile."""
        return iter(tuple(self._all))

    def __contains__(self, subscription: Subscription[Any]) -> bool:
        return subscription in self._all

    def add(self, subscription: Subscription[Any]) -> bool:
        """Give it events from now on. Returns whether the node wants something that it has not wanted before."""
        self._all[subscription] = None
        self._patterns.add(subscription.pattern, subscription)
        self._forget()
        return self._count(subscription, 1)

    def withdraw(self, subscription: Subscription[Any]) -> bool:
        """Tell the cluster no longer that it wants something, but give it what still comes. Returns whether the node
        wants less than before.
        """
        if subscription in self._withdrawn or subscription not in self._all:
            return False
        self._withdrawn.add(subscription)
        return self._count(subscription, -1)

    def discard(self, subscription: Subscription[Any]) -> bool:
        """Give it nothing more. Returns whether the node wants less than before."""
        if subscription not in self._all:
            return False
        wants_less = self.withdraw(subscription)
        del self._all[subscription]
        self._withdrawn.discard(subscription)
        self._patterns.discard(subscription.pattern, subscription)
        for index, count in enumerate((subscription.dropped, subscription.failed, subscription.expired)):
            self._gone[index] += count
        self._forget()
        return wants_less

    def interests(self) -> tuple[Interest, ...]:
        """What the cluster is told, sorted."""
        return tuple(self._interests)

    def groups_of(self, pattern: str) -> list[str]:
        """Return the queue group of each announced subscription to exactly this pattern. Empty text is no group."""
        return [it.queue for it in self._all if it.pattern == pattern and it not in self._withdrawn]

    def matching(self, subject: str) -> list[Subscription[Any]]:
        """Return all local subscriptions that match a subject, with all members of each queue group."""
        return self._patterns.matching(subject)

    def of(self, subject: str) -> Local:
        """Return the local subscriptions that match a subject."""
        return self.by_subject.get(subject) or self._match(subject)

    def _match(self, subject: str) -> Local:
        plain: list[Subscription[Any]] = []
        members: dict[str, list[Subscription[Any]]] = {}
        for subscription in self._patterns.matching(subject):
            if subscription.queue:
                members.setdefault(subscription.queue, []).append(subscription)
            else:
                plain.append(subscription)
        if len(self.by_subject) >= _SUBJECTS_MAX:
            self.by_subject.clear()
        local = Local(plain, {name: self._turns_of(tuple(group)) for name, group in members.items()})
        self.by_subject[subject] = local
        return local

    def counts(self) -> tuple[int, int, int]:
        """Events dropped, failed and expired, those of closed subscriptions included."""
        dropped, failed, expired = self._gone
        for subscription in self._all:
            dropped += subscription.dropped
            failed += subscription.failed
            expired += subscription.expired
        return dropped, failed, expired

    def _count(self, subscription: Subscription[Any], change: int) -> bool:
        key = (subscription.pattern, subscription.queue)
        self._wanted[key] += change
        place = bisect.bisect_left(self._interests, key, key=lambda each: (each.pattern, each.queue))
        if not self._wanted[key]:
            del self._wanted[key], self._interests[place]
            return True
        is_new = change > 0 and self._wanted[key] == 1
        if is_new:
            self._interests.insert(place, Interest(*key))
        return is_new

    def _forget(self) -> None:
        self._changes += 1
        self.by_subject.clear()
        self._turns.clear()

    def _turns_of(self, members: tuple[Subscription[Any], ...]) -> Turns:
        # One for all subjects, as with the nodes of a group. It begins elsewhere after each change, so that the first
        # of the members is not favoured.
        turns = self._turns.get(members)
        if turns is None:
            turns = self._turns[members] = Turns(members, self._changes)
        return turns
