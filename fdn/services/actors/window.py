"""Lets a burst of actor calls wait in the caller, where a call that misses its deadline costs no node anything.

A node that receives a whole burst works on all of it, and may finish none in time. So a caller stays at most `_SIZE`
calls ahead of its newest answered call. The nodes begin calls in order, so an older open call is merely slow, and takes
no room.

Methods that wait need more calls at once, and may even wait for each other. The window therefore holds only while
brief methods answer. Each silence widens it by a growing step: 18,000 calls leave within a sixth of their time.

Calls leave in their order. Each waiting call belongs to a waiting caller, and ends at its deadline at the latest. Under
overload, the first call of the line would always leave at the last moment, and mostly fail. So once a call has come too
late, every call of that line needs time for several round trips.
"""

import asyncio
import collections
import contextvars
import itertools
from collections.abc import Callable
from typing import Final

from fdn.messages.deadlines import Deadlines

__all__ = ("CallWindow",)

_SIZE: Final = 512
_SILENCE_SHARE: Final = 0.02  # of the first waiting call's time
_SILENCE_S_MAX: Final = 0.1
_ROUND_TRIPS: Final = 3  # that a call must have left under overload
_REFUSALS_MAX: Final = 256  # in one pass of the loop, so that the answers of other calls are read in time
# A waiting call: its place in the line, the future of its number, its deadline, and its whole time.
_Waiting = tuple[int, "asyncio.Future[int]", float, float]


class CallWindow:
    """The calls of one asyncio face to one actor class. Calls are numbered from 1 as they leave."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._sent = 0
        self._allowed = _SIZE  # the highest number that may leave
        self._silent_since = 0.0
        self._silences = 0  # in a row
        self._round_trip_s = 0.0  # of the last brief call
        self._is_overloaded = False
        self._places = itertools.count()
        self._line: collections.deque[_Waiting] = collections.deque()
        self._waiters = 0  # includes those that are woken, and have not run yet
        self._deadlines: Deadlines[_Waiting]  # while there are waiters
        self._timer: asyncio.Handle | None = None
        self._is_due = False  # whether `_timer` runs in the next pass of the loop

    def enter(self, now: float) -> int:
        """Return the number of a call that may leave at once, or 0 for a call that must `wait`."""
        if self._waiters:
            return 0
        if self._sent >= self._allowed:
            if now < self._silent_since + _SILENCE_S_MAX:
                return 0
            self._allowed = self._sent + _SIZE
            self._silent_since = now
        self._sent += 1
        return self._sent

    async def wait(self, deadline_at: float, budget_s: float) -> int:
        """Return the number of a call when it may leave, or 0 if it cannot meet its deadline."""
        loop = asyncio.get_running_loop()
        if not self._waiters:
            self._deadlines = Deadlines(self._expire, loop)
            self._silences = 0
            self._round_trip_s = 0.0
            self._is_overloaded = False
        if not self._line:
            self._release_soon()
        turn: asyncio.Future[int] = loop.create_future()
        self._line.append(waiting := (next(self._places), turn, deadline_at, budget_s))
        bucket = self._deadlines.add(waiting, loop.time() + budget_s)
        self._waiters += 1
        try:
            return await turn
        finally:
            bucket.discard(waiting)
            self._waiters -= 1
            if not self._waiters:
                self._line.clear()
                self._deadlines.close()
                self._set_timer(None)

    def on_answer(self, number: int, sent_at: float, is_brief: bool) -> None:
        """Note that a call has its answer. `is_brief` says that its method has hardly waited."""
        if is_brief:
            self._silent_since = self._clock()
            self._round_trip_s = self._silent_since - sent_at
            self._silences = 0
        if number + _SIZE > self._allowed:
            self._allowed = number + _SIZE
            if self._line and not self._is_due:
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
        now, refusals = self._clock(), 0
        self._set_timer(None)
        while self._line:
            _, turn, deadline_at, budget_s = self._line[0]
            if turn.done():
                pass
            elif deadline_at - now <= self._needed_s(budget_s):
                self._is_overloaded = True
                if (refusals := refusals + 1) > _REFUSALS_MAX:
                    self._release_soon()
                    return
                turn.set_result(0)
            elif self._sent < self._allowed:
                self._sent += 1
                turn.set_result(self._sent)
            else:
                left_s = self._silent_since + min(_SILENCE_SHARE * budget_s, _SILENCE_S_MAX) - now
                loop = turn.get_loop()
                self._set_timer(loop.call_later(left_s, self._widen, self._silent_since, context=contextvars.Context()))
                return
            self._line.popleft()

    def _needed_s(self, budget_s: float) -> float:
        """Return the time that a call needs. One slow round trip, as in a failover, must refuse no young call."""
        if self._is_overloaded:
            return min(_ROUND_TRIPS * self._round_trip_s, budget_s / 2)
        return min(self._round_trip_s, budget_s / 10)

    def _widen(self, silent_since: float) -> None:
        if silent_since == self._silent_since:
            self._silences += 1
            self._allowed = self._sent + self._silences * _SIZE
            self._silent_since = self._clock()
        self._release()

    def _expire(self, waiting: _Waiting) -> None:
        if not (turn := waiting[1]).done():
            turn.set_result(0)
