"""A timing wheel that tracks thousands of deadlines with one timer.

A loop timer for each call costs about 1 us, and stays in the loop's heap until long after the reply has arrived. Few
deadlines are ever reached, so adding and removing one must be fast. Deadlines go into buckets of a few milliseconds (a
hashed timing wheel: Varghese and Lauck 1987, scheme 6), and one timer waits for the first bucket. A deadline is never
early, and late by `TICK_S` at most.

Empty buckets are swept whenever the number of buckets has doubled, so that memory follows the number of pending
deadlines.
"""

import asyncio
import heapq
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from fdn.scopes.background import cancel

if TYPE_CHECKING:
    from _typeshed import SupportsRichComparison

__all__ = ("TICKS_PER_S", "TICK_S", "TimingWheel")

T = TypeVar("T", bound="SupportsRichComparison")
TICKS_PER_S: Final = 256.0  # a power of two: multiplying by it is exact
TICK_S: Final = 1 / TICKS_PER_S
_SWEEP_AT: Final = 1024  # the least number of buckets at which empty ones are swept


class TimingWheel(Generic[T]):
    """A set of items, each with a deadline.

    Args:
        expire: Called with each item whose deadline has passed, after its removal. Must not raise.

    Attributes:
        by_tick: The buckets, by the time multiplied by `TICKS_PER_S` and rounded down. A caller may add to a bucket.
    """

    def __init__(self, expire: Callable[[T], None], loop: asyncio.AbstractEventLoop) -> None:
        self._expire = expire
        self._loop = loop
        self.by_tick: dict[int, set[T]] = {}
        self._order: list[int] = []  # a heap of the keys of `by_tick`
        self._sweep_at = _SWEEP_AT
        self._timer: asyncio.TimerHandle | None = None
        self._wakes_at = 0  # the bucket that `_timer` waits for

    def __len__(self) -> int:
        return sum(map(len, self.by_tick.values()))

    @property
    def buckets(self) -> int:
        """The number of buckets, including empty ones."""
        return len(self.by_tick)

    def add(self, item: T, at: float) -> set[T]:
        """Add an item that expires at the loop time `at`.

        Returns:
            The item's bucket. Discard the item from that set to cancel its deadline.
        """
        key = math.floor(at * TICKS_PER_S)  # half the cost of `int`
        bucket = self.by_tick.get(key)
        if bucket is None:
            bucket = self._new_bucket(key)
        bucket.add(item)
        return bucket

    def close(self) -> None:
        """Drop all items without expiring them, and cancel the timer."""
        self.by_tick.clear()
        self._order.clear()
        cancel(self._timer)
        self._timer = None

    def _new_bucket(self, key: int) -> set[T]:
        if len(self.by_tick) >= self._sweep_at:
            self._sweep()
        bucket = self.by_tick[key] = set()
        heapq.heappush(self._order, key)
        if self._timer is None or key < self._wakes_at:
            self._wake_at(key)
        return bucket

    def _sweep(self) -> None:
        for key in [key for key, bucket in self.by_tick.items() if not bucket]:
            del self.by_tick[key]
        self._order = sorted(self.by_tick)  # which is a heap
        self._sweep_at = max(_SWEEP_AT, 2 * len(self.by_tick))

    def _wake_at(self, key: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._wakes_at = key
        self._timer = self._loop.call_at((key + 1) * TICK_S, self._on_time)

    def _on_time(self) -> None:
        self._timer = None
        now = int(self._loop.time() * TICKS_PER_S)
        order = self._order
        while order and order[0] < now:
            due = self.by_tick.pop(heapq.heappop(order))
            for item in sorted(due):  # a set's order depends on memory addresses, and would not be reproducible
                if item in due:  # the expiry of one item may cancel another
                    due.remove(item)
                    self._expire(item)
        while order and not self.by_tick[order[0]]:
            del self.by_tick[heapq.heappop(order)]
        if order and (self._timer is None or order[0] < self._wakes_at):
            self._wake_at(order[0])
