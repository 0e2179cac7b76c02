"""Caller-side flow control for actor calls: a sliding window that makes a burst wait in the caller.

A node that receives a whole burst works on all of it, and may finish no call in time. In the caller, a call that misses
its deadline costs no node anything. So a caller stays at most `_SIZE` calls ahead of its newest call with a reply. The
nodes begin calls in order, so an older open call is merely slow, and does not count.

Methods that wait need more concurrency, and may even wait for each other. The window therefore limits calls only while
brief methods reply. A *silence* is a period without such a reply. Each silence widens the window by a growing step, so
that 18,000 calls are sent within a sixth of their timeout.

Calls are sent in FIFO order. The queue needs no limit: each entry belongs to a waiting caller, and ends at its deadline
at the latest. Under overload, the head of the queue would always be sent at the last moment, and would mostly fail. So
once one call has come too late, each call in that queue must have time for several round trips, or it is refused.
"""

import asyncio
import collections
import contextvars
import itertools
from collections.abc import Callable
from typing import Final

from fdn.messages.timing_wheel import TimingWheel
from fdn.scopes.background import settle

__all__ = ("CallWindow", "FirstCall")

_SIZE: Final = 512
_SILENCE_SHARE: Final = 0.02  # the length of a silence, as a fraction of the first waiting call's timeout
_SILENCE_S_MAX: Final = 0.1
_ROUND_TRIPS: Final = 3  # the round trips for which a call must have time left under overload
_REFUSALS_MAX: Final = 256  # in one loop iteration, so that the replies of other calls are read in time
_FIRST_CALL_S_MAX: Final = 1.0  # the longest wait for a `FirstCall`
_FIRST_CALL_SHARE: Final = 0.1  # the longest wait for a `FirstCall`, as a fraction of the waiting call's timeout
# A waiting call: its ordinal in the queue, the future of its number, its deadline, and its timeout.
_Waiting = tuple[int, "asyncio.Future[int]", float, float]


class FirstCall:
    """An open call to an actor whose holder is unknown. Its reply names the holder, so later calls wait for it.

    They would otherwise go through different nodes, and overtake each other. The wait is short, because only the holder
    can refuse a call for a full mailbox, or name the running call.

    Args:
        forget: Called once the call has ended and no later call waits.
    """

    __slots__ = ("_forget", "_holds_back", "_is_open", "_waiters")

    def __init__(self, forget: Callable[[], object]) -> None:
        self._forget = forget
        self._is_open = self._holds_back = True
        self._waiters: dict[asyncio.Future[None], None] = {}  # includes waiters that are woken, but have not run yet

    async def wait(self, budget_s: float, mailbox_max: int | None) -> None:
        """Wait until the first call has ended, and the earlier waiters have gone on.

        A burst beyond the class's `mailbox_max` waits no longer, so that the holder refuses its surplus at once.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        self._waiters[future] = None
        timer = loop.call_later(min(_FIRST_CALL_S_MAX, _FIRST_CALL_SHARE * budget_s), settle, future)
        if len(self._waiters) == mailbox_max:
            self._wake_all()
        try:
            await (future if self._holds_back else asyncio.sleep(0))
        finally:
            timer.cancel()
            del self._waiters[future]
            if not self._is_open and not self._waiters:
                self._forget()

    def end(self) -> None:
        """Wake the waiters in their order."""
        self._is_open = False
        self._wake_all()
        if not self._waiters:
            self._forget()

    def _wake_all(self) -> None:
        self._holds_back = False
        for future in self._waiters:
            settle(future)


class CallWindow:
    """The window of one asyncio node or client for one actor class. Calls are numbered from 1 as they are sent."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._sent = 0
        self._allowed = _SIZE  # the highest number that may be sent
        # The start of the current silence: the time of the last brief reply, or of the last widening.
        self._silent_since = 0.0
        self._silences = 0  # consecutive ones
        self._round_trip_s = 0.0  # of the last brief call
        self._is_overloaded = False
        # `TimingWheel` sorts its due entries. The ordinal orders them, because futures cannot be compared.
        self._ordinals = itertools.count()
        self._queue: collections.deque[_Waiting] = collections.deque()
        self._waiters = 0  # includes waiters that are woken, but have not run yet
        self._deadlines: TimingWheel[_Waiting]  # exists while there are waiters
        self._timer: asyncio.Handle | None = None
        self._is_due = False  # whether `_timer` runs in the next loop iteration

    def enter(self, now: float) -> int:
        """Return the number of a call that may be sent at once, or 0 for a call that must `wait`."""
        if self._waiters:
            return 0
        if self._sent >= self._allowed:
            # The window is full. After a whole silence, it reopens without waiting for a reply.
            if now < self._silent_since + _SILENCE_S_MAX:
                return 0
            self._allowed = self._sent + _SIZE
            self._silent_since = now
        self._sent += 1
        return self._sent

    async def wait(self, deadline_at: float, budget_s: float) -> int:
        """Wait until a call may be sent, and return its number. Return 0 if it cannot meet its deadline."""
        loop = asyncio.get_running_loop()
        if not self._waiters:
            self._deadlines = TimingWheel(self._expire, loop)
            self._silences = 0
            self._round_trip_s = 0.0
            self._is_overloaded = False
        if not self._queue:
            self._release_soon()
        future: asyncio.Future[int] = loop.create_future()
        self._queue.append(waiting := (next(self._ordinals), future, deadline_at, budget_s))
        bucket = self._deadlines.add(waiting, loop.time() + budget_s)
        self._waiters += 1
        try:
            return await future
        finally:
            bucket.discard(waiting)
            self._waiters -= 1
            if not self._waiters:
                self._queue.clear()
                self._deadlines.close()
                self._set_timer(None)

    def on_reply(self, number: int, sent_at: float, is_brief: bool) -> None:
        """Slide the window, because call `number` has its reply. `is_brief` says that its method returned quickly."""
        if is_brief:
            self._silent_since = self._clock()
            self._round_trip_s = self._silent_since - sent_at
            self._silences = 0
        if number + _SIZE > self._allowed:
            self._allowed = number + _SIZE
            if self._queue and not self._is_due:
                self._release_soon()

    def _release_soon(self) -> None:
        self._set_timer(asyncio.get_running_loop().call_soon(self._release, context=contextvars.Context()))
        self._is_due = True

    def _set_timer(self, timer: asyncio.Handle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer
        self._is_due = False

    def _release(self) -> None:
        """Wake the queued calls that fit the window, and refuse those that cannot meet their deadline."""
        now, refusals = self._clock(), 0
        self._set_timer(None)
        while self._queue:
            _, future, deadline_at, budget_s = self._queue[0]
            # The call has expired, or its caller was cancelled. Only its entry remains to be removed.
            if future.done():
                pass
            elif deadline_at - now <= self._needed_s(budget_s):
                self._is_overloaded = True
                if (refusals := refusals + 1) > _REFUSALS_MAX:
                    self._release_soon()
                    return
                future.set_result(0)
            elif self._sent < self._allowed:
                self._sent += 1
                future.set_result(self._sent)
            else:
                # The window is full. Widen it at the end of the silence, unless a reply slides it first.
                left_s = self._silent_since + min(_SILENCE_SHARE * budget_s, _SILENCE_S_MAX) - now
                loop = future.get_loop()
                self._set_timer(loop.call_later(left_s, self._widen, self._silent_since, context=contextvars.Context()))
                return
            self._queue.popleft()

    def _needed_s(self, budget_s: float) -> float:
        """Return the time that a call must have left in order to be sent.

        The result is capped, so that one slow round trip, as in a failover, refuses no call that has only just arrived.
        """
        if self._is_overloaded:
            return min(_ROUND_TRIPS * self._round_trip_s, budget_s / 2)
        return min(self._round_trip_s, budget_s / 10)

    def _widen(self, silent_since: float) -> None:
        """Widen the window if no brief call has replied since `silent_since`, and release the calls that fit."""
        if silent_since == self._silent_since:
            self._silences += 1
            self._allowed = self._sent + self._silences * _SIZE
            self._silent_since = self._clock()
        self._release()

    def _expire(self, waiting: _Waiting) -> None:
        if not (future := waiting[1]).done():
            future.set_result(0)
