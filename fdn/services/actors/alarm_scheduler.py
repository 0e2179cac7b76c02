"""The scheduler of actor alarms on a partition's leader, with fair sharing among the actor classes.

A *due row* is an index row `d/TIME/CLASS/KEY`, so a scan of the table yields the rows in time order. One main cursor
passes each row once. A class with no free slot, or with no node, keeps its own cursor behind the main one, so that it
blocks no other class. Each class (`_ClassState`) is in one of these states:

- Current (no `cursor`): the main cursor handles its rows. The first row that finds no capacity becomes its `cursor`. So
  does a new row behind the main cursor.
- Behind (`cursor` is set): the main cursor skips its rows, and `_catch_up` handles them in order, up to the main
  cursor.
- Waiting to retry (`retry_from` is set): once the class is current and `retry_at` has come, its `cursor` returns to
  that row.

Independently, a class is *unserved* while `probe_at` is set, because no node takes its alarms. It then tries one row at
a time, `RETRY_S` apart.

An AIMD congestion window bounds the *fresh* alarms, which have just started. Ordinary calls wait behind all their work
on the event loop, so the window shrinks when the loop lags. A served class needs capacity under three limits:

- `_left` bounds the rows of one cursor in one poll, even rows for which `handle` starts no work.
- Its share of `_window` bounds its fresh alarms.
- Its share of `_SLOTS` bounds all its running alarms, from `begin` to `end`.
"""

import asyncio
import contextvars
import dataclasses
import math
from collections.abc import Callable
from typing import Final

from fdn.scopes.background import cancel
from fdn.services.partitions.tenant import Table

__all__ = ("RETRY_S", "AlarmScheduler", "actor_of", "due_row")

RETRY_S: Final = 1.0
_FIRST: Final = "d/"
_PAGE: Final = 256  # rows that one poll reads with one cursor
_SLOTS: Final = 256  # running alarms, shared by the busy classes
_SLOTS_MIN: Final = 16  # for each class
_WINDOW_MAX: Final = 64  # fresh alarms, shared by the busy classes
_WINDOW_MIN: Final = 2
_FRESH_S: Final = 0.25  # an alarm that runs for longer is waiting for something, and leaves the window
_LATE_S: Final = 0.005  # a poll that starts this late shows that the event loop is busy
_SLEEP_S_MAX: Final = 60.0  # short enough to notice a change of the wall clock


def due_row(actor: str, at: float) -> str:
    """Return the key of the row that is due at a wall time."""
    # Milliseconds as 12 hex digits, so that keys sort by time. Rounding up keeps a row from being due early.
    return f"d/{math.ceil(at * 1000):012x}/{actor}"


def actor_of(row: str) -> str:
    """Return the actor of a due row."""
    return row.split("/", 2)[2]


@dataclasses.dataclass(slots=True)
class _ClassState:
    """The scheduling state of one actor class that has running or overdue rows. Its times are loop times."""

    running: int = 0
    fresh: dict[str, float] = dataclasses.field(default_factory=dict)  # when each running row leaves the window
    cursor: str = ""  # the first row that was skipped
    retry_from: str = ""  # the first row that must be handled again
    retry_at: float = math.inf
    probe_at: float | None = None  # while the class has no node: when to try one row


class AlarmScheduler:
    """Calls `handle` for each row that is due, and again after `retry` while the row exists.

    Args:
        table: The partition's rows.
        wall: Returns the seconds since 1970.
        handle: Takes a row and the wall time. It calls `begin` and `end` around the work that it starts.

    Attributes:
        due_at: The wall time of the next poll.
    """

    def __init__(self, table: Table, wall: Callable[[], float], handle: Callable[[str, float], None]) -> None:
        self._table = table
        self._wall = wall
        self._handle = handle
        self._loop = asyncio.get_running_loop()
        self._cursor = _FIRST
        self._classes: dict[str, _ClassState] = {}
        self._window = _WINDOW_MIN
        self._left = 0  # rows that the current poll may still handle with one cursor
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self.due_at = math.inf

    def __contains__(self, kind: str) -> bool:
        return kind in self._classes

    def close(self) -> None:
        """Stop polling."""
        self._is_closed = True
        cancel(self._timer)

    def add(self, row: str, at: float) -> None:
        """Register a new row, which is due at the wall time `at`."""
        if row < self._cursor:
            state = self._state_of(row)
            state.cursor = min(state.cursor or row, row)
        self.poll_at(at)

    def retry(self, row: str, after_s: float) -> None:
        """Handle a row again after a delay. A row that the main cursor has not reached needs no retry."""
        if row < self._cursor:
            state = self._state_of(row)
            state.retry_from = min(state.retry_from or row, row)
            state.retry_at = min(state.retry_at, self._loop.time() + after_s)
            self.poll_at(self._wall() + after_s)

    def begin(self, row: str) -> None:
        """Take a slot of a row's class."""
        state = self._state_of(row)
        state.running += 1
        state.fresh[row] = self._loop.time() + _FRESH_S

    def end(self, row: str, *, is_served: bool | None = None) -> None:
        """Free a slot. `is_served` says whether any node runs the class's alarms, or is None if that is unknown."""
        state = self._state_of(row)
        state.running -= 1
        state.fresh.pop(row, None)
        if is_served is not None:
            state.probe_at = None if is_served else self._loop.time() + RETRY_S
        if state.cursor or not state.running:
            self.poll_at(self._wall())

    def poll_at(self, at: float) -> None:
        """Schedule a poll for the wall time `at`, unless an earlier poll is scheduled."""
        if at < self.due_at and not self._is_closed:
            if self._timer is not None:
                self._timer.cancel()
            self.due_at = at
            planned_at = self._loop.time() + min(max(at - self._wall(), 0.001), _SLEEP_S_MAX)
            self._timer = self._loop.call_at(planned_at, self._poll, planned_at, context=contextvars.Context())

    def _poll(self, planned_at: float) -> None:
        """Handle the classes' overdue rows, then the newly due rows, and schedule the next poll."""
        now, self.due_at = self._wall(), math.inf
        self._adapt_window(is_late=self._loop.time() > planned_at + _LATE_S)
        # The exclusive upper bound of the rows that are due now.
        end = f"d/{int(now * 1000) + 1:012x}"
        if end < self._cursor:  # the clock was set back
            self._cursor = _FIRST
            self._classes = {kind: _ClassState(it.running) for kind, it in self._classes.items()}
        for kind, state in list(self._classes.items()):
            self._catch_up(kind, state, now)
        self._left, rows = self._window, self._table.scan(self._cursor, end, _PAGE)
        # After a full page, continue with the smallest key after its last row.
        self._cursor = rows[-1][0] + "\0" if len(rows) == _PAGE else end
        for row, _ in rows:
            # A class with a cursor is behind already, and `_catch_up` reaches this row in order.
            if not (state := self._state_of(row)).cursor and not self._try_handle(state, row, now):
                state.cursor = row
        for kind, state in list(self._classes.items()):
            if state.cursor or state.retry_from:
                self._schedule_poll(state, now)
            elif not state.running:
                del self._classes[kind]
        # Schedule the poll for the next row, if any. "0" follows "/" in ASCII, so "d0" bounds all due rows.
        for row, _ in self._table.scan(self._cursor, "d0", 1):
            self.poll_at(int(row.split("/")[1], 16) / 1000)

    def _adapt_window(self, *, is_late: bool) -> None:
        """Halve the window if the loop is late, or if no rows are overdue.

        Otherwise widen it by one, plus one for each alarm that has left the window by waiting.
        """
        now, waiting = self._loop.time(), 0
        for state in self._classes.values():
            for row in [row for row, until in state.fresh.items() if until < now + _LATE_S]:
                del state.fresh[row]
                waiting += 1
        if is_late or not any(state.cursor for state in self._classes.values()):
            self._window = max(_WINDOW_MIN, self._window // 2)
        else:
            self._window = min(_WINDOW_MAX, self._window + 1 + waiting)

    def _catch_up(self, kind: str, state: _ClassState, now: float) -> None:
        """Handle the rows that a class has skipped or must retry, with the class's own cursor."""
        if not state.cursor and state.retry_at <= self._loop.time():
            state.cursor, state.retry_from, state.retry_at = state.retry_from, "", math.inf
        self._left = self._window
        if not state.cursor or not self._has_capacity(state):
            return
        if state.probe_at is not None:
            limit = _SLOTS_MIN
        else:
            # a full page gets past other classes' rows
            limit = _PAGE if len(self._classes) > 1 else max(_SLOTS_MIN, self._window)
        rows = self._table.scan(state.cursor, self._cursor, limit)
        state.cursor = rows[-1][0] + "\0" if len(rows) == limit else ""
        for row, _ in rows:
            if _kind_of(row) == kind and not self._try_handle(state, row, now):
                state.cursor = row
                return

    def _try_handle(self, state: _ClassState, row: str, now: float) -> bool:
        """Handle a row if its class has capacity, and return whether it had."""
        if not self._left or not self._has_capacity(state):
            return False
        self._left -= 1
        self._handle(row, now)
        return True

    def _has_capacity(self, state: _ClassState) -> bool:
        if state.probe_at is not None:
            return not state.running and state.probe_at <= self._loop.time()
        is_in_window = len(state.fresh) < self._window / len(self._classes)
        return is_in_window and state.running < max(_SLOTS_MIN, _SLOTS // len(self._classes))

    def _schedule_poll(self, state: _ClassState, now: float) -> None:
        """Schedule the next poll for a class with overdue rows. `end` schedules one too."""
        if not state.cursor:
            self.poll_at(now + state.retry_at - self._loop.time())
        elif self._has_capacity(state):
            self.poll_at(now)
        elif state.fresh:
            self.poll_at(now + min(state.fresh.values()) - self._loop.time())
        else:
            self.poll_at(
                now + (RETRY_S if state.running or state.probe_at is None else state.probe_at - self._loop.time())
            )

    def _state_of(self, row: str) -> _ClassState:
        kind = _kind_of(row)
        return self._classes.get(kind) or self._classes.setdefault(kind, _ClassState())


def _kind_of(row: str) -> str:
    """Return the name of the actor class in a due row. `kind` means that name throughout this module."""
    return row.split("/", 3)[2]
