"""A timing wheel that tracks thousands of deadlines with one timer.

A timer of the loop for each call costs about 1 us and stays in the loop's heap until long after the answer has come.
Nearly every deadline is never reached, so what matters is to set and to forget one quickly. Here they are put into
buckets of a few milliseconds (a hashed timing wheel: Varghese and Lauck 1987, scheme 6), and one timer waits for the
first bucket. A deadline is never early, and late by `TICK_S` at most.

Buckets that have become empty are swept out once there are more of them than of the others, so that memory follows the
number of deadlines that are held.
"""

import asyncio
import heapq
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from fdn.background import cancel

if TYPE_CHECKING:
    from _typeshed import SupportsRichComparison

__all__ = ("TICKS_PER_S", "TICK_S", "Deadlines")

T = TypeVar("T", bound="SupportsRichComparison")
TICKS_PER_S: Final = 256.0  # a power of two: multiplying by it is exact
TICK_S: Final = 1 / TICKS_PER_S
_SWEEP_AT: Final = 1024  # buckets; fewer are not worth a look


class Deadlines(Generic[T]):
    """Things that have a deadline.

    Args:
        expire: Called with each thing whose deadline has passed, which is then held no more. Must not raise.
        loop: Whose time counts.

    Attributes:
        by_tick: The buckets, by the time multiplied by `TICKS_PER_S` and rounded down. A caller may add to a bucket.
    """

    def __init__(self, expire: Callable[[T], None], loop: asyncio.AbstractEventLoop) -> None:
        self._expire = expire
        self._loop = loop
        self.by_tick: dict[int, set[T]] = {}
        self._order: list[int] = []  # a heap of the keys of `_buckets`
        self._sweep_at = _SWEEP_AT
        self._timer: asyncio.TimerHandle | None = None
        self._wakes_at = 0  # the bucket that `_timer` waits for

    def __len__(self) -> int:
        """How many are held."""
        return sum(map(len, self.by_tick.values()))

    @property
    def buckets(self) -> int:
        """How many buckets there are, the empty ones included."""
        return len(self.by_tick)

    def add(self, thing: T, at: float) -> set[T]:
        """Hold `thing` until `at`, as loop time.

        Returns:
            Where it is held: discard it from there to forget its deadline.
        """
        key = math.floor(at * TICKS_PER_S)  # half the cost of `int`
        bucket = self.by_tick.get(key)
        if bucket is None:
            bucket = self._new_bucket(key)
        bucket.add(thing)
        return bucket

    def close(self) -> None:
        """Forget all of them."""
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
            for thing in sorted(due):  # in an order that no address decides
                if thing in due:  # to expire one may forget another
                    due.remove(thing)
                    self._expire(thing)
        while order and not self.by_tick[order[0]]:
            del self.by_tick[heapq.heappop(order)]
        if order and (self._timer is None or order[0] < self._wakes_at):
            self._wake_at(order[0])
