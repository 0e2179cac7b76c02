"""A reorder buffer that restores each publisher's order for events that arrive along broadcast trees.

A changing tree may deliver a later event first. Such an event is held back until the gap before it closes, or times
out. After a timeout the missing events count as lost, which at-most-once delivery allows.

Pure: it has no clock and no task, and the caller passes the time.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Generic, TypeVar

import msgspec

__all__ = ("EventReorderBuffer",)

_PUBLISHERS_MAX: Final = 16384  # publishers tracked; as many as Plumtree tells apart
# a first event with a higher number means that this node joined late, so no earlier events are awaited
_FIRST_NUMBER_MAX: Final = 16

T = TypeVar("T")


class _Publisher(msgspec.Struct, Generic[T]):
    """The reorder state of one publisher: the next expected number, and the events held back."""

    generation: int
    next: int = 1
    held: dict[int, T] = {}
    due: float = math.inf  # the time at which the current gap times out


class EventReorderBuffer(Generic[T]):
    """A reorder buffer for the events of all publishers.

    Args:
        gap_s: How long to wait for a missing event, in seconds.
        held_max: The number of events held back, over all publishers. Beyond it, a publisher's next event ends the wait
            for all its gaps.

    Attributes:
        lost: The number of events that were given up.
        late: The number of events that arrived after they were given up, and were dropped.
        on_lost: Called with a publisher, and the number of its events that were given up.
    """

    def __init__(self, gap_s: float, held_max: int) -> None:
        self._gap_s = gap_s
        self._held_max = held_max
        self._publishers: OrderedDict[str, _Publisher[T]] = OrderedDict()
        self._waiting: set[str] = set()  # publishers with a gap
        self._held = 0
        self.lost = self.late = 0
        self.on_lost: Callable[[str, int], None] = lambda publisher, count: None

    def take(self, publisher: str, generation: int, number: int, event: T, now: float) -> list[T]:
        """Add an event that has arrived for the first time. Return the events that can be delivered now, in order.

        Args:
            generation: The publisher's boot generation. Each generation counts from 1.
        """
        known = self._publishers.get(publisher)
        ready: list[T] = []
        if known is None or generation > known.generation:
            if known is not None:
                ready = self._skip_all_gaps(publisher, known, math.inf)
            elif len(self._publishers) >= _PUBLISHERS_MAX:
                self._forget_oldest()
            known = self._publishers[publisher] = _Publisher(generation, number if number > _FIRST_NUMBER_MAX else 1)
        self._publishers.move_to_end(publisher)
        if generation < known.generation or number < known.next:
            self.late += 1
            return ready
        known.held[number] = event
        self._held += 1
        ready += self._pop_ready(publisher, known, now)
        if self._held > self._held_max:
            ready += self._skip_all_gaps(publisher, known, now)
        return ready

    def next_deadline(self) -> float | None:
        """Return the time at which the next gap times out, for `expire`, or None."""
        return min((self._publishers[publisher].due for publisher in self._waiting), default=None)

    def expire(self, now: float) -> list[T]:
        """Give up the gaps that have timed out, and return the events that waited behind them."""
        overdue = sorted(publisher for publisher in self._waiting if self._publishers[publisher].due <= now)
        return [event for publisher in overdue for event in self._skip_gap(publisher, self._publishers[publisher], now)]

    def _pop_ready(self, publisher: str, known: _Publisher[T], now: float) -> list[T]:
        """Remove and return the consecutive events from the next expected number on, and update the gap's timeout."""
        ready = []
        while known.next in known.held:
            ready.append(known.held.pop(known.next))
            known.next += 1
        self._held -= len(ready)
        if not known.held:
            known.due = math.inf
            self._waiting.discard(publisher)
        elif ready or publisher not in self._waiting:
            known.due = now + self._gap_s
            self._waiting.add(publisher)
        return ready

    def _skip_gap(self, publisher: str, known: _Publisher[T], now: float) -> list[T]:
        """Give up a publisher's first gap, and return the consecutive events behind it."""
        first = min(known.held)
        self.lost += first - known.next
        self.on_lost(publisher, first - known.next)
        known.next = first
        return self._pop_ready(publisher, known, now)

    def _skip_all_gaps(self, publisher: str, known: _Publisher[T], now: float) -> list[T]:
        ready: list[T] = []
        while known.held:
            ready += self._skip_gap(publisher, known, now)
        return ready

    def _forget_oldest(self) -> None:
        publisher, known = self._publishers.popitem(last=False)
        self._held -= len(known.held)
        self.lost += len(known.held)
        self.on_lost(publisher, len(known.held))
        self._waiting.discard(publisher)
