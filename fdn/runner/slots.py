"""Concurrency limits: `Slots` is a semaphore, and `HeldSlots` tracks the slots of one run.

A run keeps its slots until its code has really stopped, so a thread that outlives its timeout still counts against the
limit. A run that waits for another task may *lend* its slots: it frees them for the wait, and reclaims them afterwards.
The time that it queues to reclaim them does not count against its timeout.
"""

import asyncio
import collections
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

__all__ = ("HeldSlots", "RunTimeout", "Slots")

_TICK_S: Final = 0.002  # a loop's timer may fire this much too early
_POLL_S: Final = 0.01  # the shortest interval between two polls of a paused run clock


class Slots:
    """A fair semaphore that can be resized and overdrawn.

    Args:
        size: The number of concurrent runs.
        lent_max: The number of waiting runs that may lend their slots at once.
        is_strict: Whether a run queues to reclaim its lent slot. Otherwise the run overdraws the limit, and cannot
            deadlock.
        on_lend: Called after a run has lent a slot.
    """

    def __init__(
        self, size: int, *, lent_max: float = 0, is_strict: bool = False, on_lend: Callable[[], None] | None = None
    ) -> None:
        self.size = size
        self.lent_max = lent_max
        self.is_strict = is_strict
        self.on_lend = on_lend
        # `taken` may exceed `size` after an overdraft or a resize. A lent slot counts in `lent`, and not in `taken`.
        self.taken = 0
        self.lent = 0
        # An ordered set: the wait queue, from which a cancelled waiter is removed in constant time.
        self._waiters: collections.OrderedDict[asyncio.Future[None], None] = collections.OrderedDict()

    @property
    def free(self) -> int:
        """The number of slots that a run can take without waiting."""
        return max(0, self.size - self.taken)

    @property
    def waiting(self) -> int:
        """The number of runs that wait for a slot."""
        return len(self._waiters)

    async def take(self, *, is_first: bool = False) -> None:
        """Wait for a slot. `is_first` puts the run at the head of the wait queue."""
        if self.taken < self.size:
            self.taken += 1
            return
        turn = asyncio.get_running_loop().create_future()
        self._waiters[turn] = None
        self._waiters.move_to_end(turn, last=not is_first)
        try:
            await turn
        except BaseException:
            self._waiters.pop(turn, None)
            # `give_back` granted the slot just before the cancellation, so pass the slot on.
            if turn.done() and not turn.cancelled():
                self.give_back()
            raise

    def give_back(self) -> None:
        """Free a slot, or pass it to the first waiter."""
        self.taken -= 1
        while self._waiters and self.taken < self.size:
            turn, _ = self._waiters.popitem(last=False)
            if not turn.done():
                self.taken += 1
                turn.set_result(None)


class HeldSlots:
    """The slots that one run holds or has lent, and the run's clock.

    Each of the run's slots is in one of three states, and `release` undoes the count of each:

    - Held: it is in `_held`, and counts in `Slots.taken`.
    - Lent: it is in `_lent`, and counts in `Slots.lent`. A `lend` block lends each held slot whose `lent_max` allows
      it.
    - Being reclaimed from a strict limit: it is in neither list, and the clock pauses. `_reclaim` releases it if the
      run has ended meanwhile.

    Several `lend` blocks may be open at once. Only the end of the last one reclaims the slots.

    Args:
        on_wait: Called on the loop when the run begins to wait for another task.

    Attributes:
        awaited: The name and the id of each task that the run waits for, by awaitable.
        blocked: Resolves when the run's thread or remote worker ends, if that has outlived the run. `release` waits for
            it.
    """

    __slots__ = (
        "_held",
        "_is_released",
        "_lent",
        "_loop",
        "_on_wait",
        "_queued_at",
        "_queued_s",
        "_waits",
        "awaited",
        "blocked",
    )

    def __init__(self, loop: asyncio.AbstractEventLoop, on_wait: Callable[[], None] | None = None) -> None:
        self._loop = loop
        self._on_wait = on_wait
        self.awaited: dict[object, tuple[str, str]] = {}
        self._held: list[Slots] = []
        self._lent: list[Slots] = []
        # the number of open `lend` blocks
        self._waits = 0
        # since when the run queues to reclaim a slot, or None; `_queued_s` sums the earlier times in that queue
        self._queued_at: float | None = None
        self._queued_s = 0.0
        self._is_released = False
        self.blocked: asyncio.Future[Any] | None = None

    def time(self) -> float:
        """Return the time on the run's clock, which pauses while the run queues to reclaim a lent slot."""
        return (self._loop.time() if self._queued_at is None else self._queued_at) - self._queued_s

    def left_s(self, ends_at: float) -> float:
        """Return the seconds to wait before the run's clock can reach `ends_at`, or 0 if it has reached it."""
        left_s = ends_at - self.time()
        return max(left_s, _POLL_S) if self._queued_at is not None or left_s > _TICK_S else 0.0

    async def take(self, slots: Slots) -> None:
        """Wait for one of the slots."""
        await slots.take()
        self._held.append(slots)

    def take_now(self, slots: Slots) -> None:
        """Take one of the slots without waiting, even beyond the limit."""
        slots.taken += 1
        self._held.append(slots)

    def give_back(self, slots: Slots) -> None:
        """Release the run's slot of one limit before the run's end, if the run holds or has lent one."""
        if slots in self._held:
            self._held.remove(slots)
            slots.give_back()
        elif slots in self._lent:
            self._lent.remove(slots)
            slots.lent -= 1

    def keep_until(self, ended: "asyncio.Future[Any]") -> None:
        """Add the end of a thread to `blocked`."""
        self.blocked = ended if self.blocked is None or self.blocked.done() else asyncio.gather(self.blocked, ended)

    def release(self, _: object = None) -> None:
        """Release all slots: now, or when `blocked` resolves. The unused argument lets it be a done callback."""
        if self.blocked is not None and not self.blocked.done():
            self.blocked.add_done_callback(self.release)
            return
        self._is_released = True
        while self._lent:
            self._lent.pop().lent -= 1
        while self._held:
            self._held.pop().give_back()

    @contextlib.asynccontextmanager
    async def lend(self) -> AsyncIterator[None]:
        """Lend the slots during the block. Off the loop's thread, leaving the block blocks until they are reclaimed."""
        is_on_loop = asyncio._get_running_loop() is self._loop
        if is_on_loop:
            self._lend()
        else:
            self._loop.call_soon_threadsafe(self._lend)
        may_wait = True
        try:
            yield
        except BaseException as error:
            may_wait = isinstance(error, Exception)  # a run that must stop does not queue for its clean-up
            raise
        finally:
            if is_on_loop:
                await self._reclaim(may_wait)
            else:
                asyncio.run_coroutine_threadsafe(self._reclaim(may_wait), self._loop).result()

    def _lend(self) -> None:
        self._waits += 1
        if self._on_wait is not None:
            self._on_wait()
        for slots in [it for it in self._held if it.lent < it.lent_max]:
            self._held.remove(slots)
            self._lent.append(slots)
            slots.lent += 1
            slots.give_back()
            if slots.on_lend is not None:
                slots.on_lend()

    async def _reclaim(self, may_wait: bool) -> None:
        """End one wait, and take the lent slots back if it was the last."""
        self._waits -= 1
        while self._lent and not self._waits:
            slots = self._lent.pop(0)
            slots.lent -= 1
            if not (slots.is_strict and may_wait):
                self.take_now(slots)
                continue
            self._queued_at = queued_at = self._loop.time()
            try:
                await slots.take(is_first=True)
                self._held.append(slots)
            # A cancelled run overdraws the limit, so that its clean-up also runs within a slot.
            except asyncio.CancelledError:
                self.take_now(slots)
                raise
            finally:
                self._queued_at = None
                self._queued_s += self._loop.time() - queued_at
                if self._is_released:  # the wait was in an asyncio task that has outlived the run
                    self.release()
                elif self._waits:  # another wait has begun meanwhile
                    self._waits -= 1
                    self._lend()


class RunTimeout:
    """A timer that calls `on_end` after `seconds` on the run's clock, or on the loop's clock without `holding`."""

    __slots__ = ("_handle",)

    def __init__(self, seconds: float, holding: HeldSlots | None, on_end: Callable[[], object]) -> None:
        loop = asyncio.get_running_loop()
        if holding is None:
            self._handle = loop.call_later(seconds, on_end)
        else:
            self._handle = loop.call_later(seconds, self._poll, holding, holding.time() + seconds, on_end)

    def cancel(self) -> None:
        """Do not call `on_end`."""
        self._handle.cancel()

    def _poll(self, holding: HeldSlots, ends_at: float, on_end: Callable[[], object]) -> None:
        if left_s := holding.left_s(ends_at):
            self._handle = asyncio.get_running_loop().call_later(left_s, self._poll, holding, ends_at, on_end)
        else:
            on_end()
