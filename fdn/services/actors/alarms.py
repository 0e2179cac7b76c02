"""The scheduler of actor alarms on a partition's leader, with fair sharing among the actor classes.

A *due row* is an index row `d/TIME/CLASS/KEY`, so a scan of the table yields the rows in time order. One main cursor
passes each row once. A class with no free slot, or with no node, keeps its own cursor behind the main one, so that it
blocks no other class.

An AIMD congestion window bounds the *fresh* alarms, which have just started. Ordinary calls wait behind all their work
on the event loop, so the window shrinks when the loop lags.
"""

import asyncio
import contextvars
import dataclasses
import math
from collections.abc import Callable
from typing import Final

from fdn.background import cancel
from fdn.services.partitions.tenant import Table

__all__ = ("RETRY_S", "DueRows", "actor_of", "due_row")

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
    return f"d/{math.ceil(at * 1000):012x}/{actor}"


def actor_of(row: str) -> str:
    """Return the actor of a due row."""
    return row.split("/", 2)[2]


@dataclasses.dataclass(slots=True)
class _Lane:
    """The scheduling state of one actor class that has running or overdue rows. Its times are loop times."""

    running: int = 0
    fresh: dict[str, float] = dataclasses.field(default_factory=dict)  # when each running row leaves the window
    cursor: str = ""  # the first row that was skipped
    retry_from: str = ""  # the first row that must be handled again
    retry_at: float = math.inf
    probe_at: float | None = None  # while the class has no node: when to try one row


class DueRows:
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
        self._lanes: dict[str, _Lane] = {}
        self._window = _WINDOW_MIN
        self._left = 0  # rows that the current poll may still handle with one cursor
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self.due_at = math.inf

    def __contains__(self, kind: str) -> bool:
        return kind in self._lanes

    def close(self) -> None:
        """Stop polling."""
        self._is_closed = True
        cancel(self._timer)

    def add(self, row: str, at: float) -> None:
        """Register a new row, which is due at the wall time `at`."""
        if row < self._cursor:
            lane = self._lane(row)
            lane.cursor = min(lane.cursor or row, row)
        self.look_at(at)

    def retry(self, row: str, after_s: float) -> None:
        """Handle a row again after a delay. A row that the main cursor has not reached needs no retry."""
        if row < self._cursor:
            lane = self._lane(row)
            lane.retry_from = min(lane.retry_from or row, row)
            lane.retry_at = min(lane.retry_at, self._loop.time() + after_s)
            self.look_at(self._wall() + after_s)

    def begin(self, row: str) -> None:
        """Take a slot of a row's class."""
        lane = self._lane(row)
        lane.running += 1
        lane.fresh[row] = self._loop.time() + _FRESH_S

    def end(self, row: str, *, is_served: bool | None = None) -> None:
        """Free a slot. `is_served` says whether any node runs the class's alarms, or is None if that is unknown."""
        lane = self._lane(row)
        lane.running -= 1
        lane.fresh.pop(row, None)
        if is_served is not None:
            lane.probe_at = None if is_served else self._loop.time() + RETRY_S
        if lane.cursor or not lane.running:
            self.look_at(self._wall())

    def look_at(self, at: float) -> None:
        """Schedule a poll for the wall time `at`, unless an earlier poll is scheduled."""
        if at < self.due_at and not self._is_closed:
            if self._timer is not None:
                self._timer.cancel()
            self.due_at = at
            planned_at = self._loop.time() + min(max(at - self._wall(), 0.001), _SLEEP_S_MAX)
            self._timer = self._loop.call_at(planned_at, self._look, planned_at, context=contextvars.Context())

    def _look(self, planned_at: float) -> None:
        """Handle the classes' overdue rows, then the newly due rows, and schedule the next poll."""
        now, self.due_at = self._wall(), math.inf
        self._adapt_window(is_late=self._loop.time() > planned_at + _LATE_S)
        end = f"d/{int(now * 1000) + 1:012x}"
        if end < self._cursor:  # the clock was set back
            self._cursor = _FIRST
            self._lanes = {kind: _Lane(it.running) for kind, it in self._lanes.items()}
        for kind, lane in list(self._lanes.items()):
            self._catch_up(kind, lane, now)
        self._left, rows = self._window, self._table.scan(self._cursor, end, _PAGE)
        self._cursor = rows[-1][0] + "\0" if len(rows) == _PAGE else end
        for row, _ in rows:
            if not (lane := self._lane(row)).cursor and not self._take(lane, row, now):
                lane.cursor = row
        for kind, lane in list(self._lanes.items()):
            if lane.cursor or lane.retry_from:
                self._plan(lane, now)
            elif not lane.running:
                del self._lanes[kind]
        for row, _ in self._table.scan(self._cursor, "d0", 1):
            self.look_at(int(row.split("/")[1], 16) / 1000)

    def _adapt_window(self, *, is_late: bool) -> None:
        """Halve the window if the loop is late, or if no rows are overdue.

        Otherwise widen it by one, plus one for each alarm that has left the window by waiting.
        """
        now, waiting = self._loop.time(), 0
        for lane in self._lanes.values():
            for row in [row for row, until in lane.fresh.items() if until < now + _LATE_S]:
                del lane.fresh[row]
                waiting += 1
        if is_late or not any(lane.cursor for lane in self._lanes.values()):
            self._window = max(_WINDOW_MIN, self._window // 2)
        else:
            self._window = min(_WINDOW_MAX, self._window + 1 + waiting)

    def _catch_up(self, kind: str, lane: _Lane, now: float) -> None:
        """Handle the rows that a class has skipped or must retry, with the class's own cursor."""
        if not lane.cursor and lane.retry_at <= self._loop.time():
            lane.cursor, lane.retry_from, lane.retry_at = lane.retry_from, "", math.inf
        self._left = self._window
        if not lane.cursor or not self._has_room(lane):
            return
        if lane.probe_at is not None:
            limit = _SLOTS_MIN
        else:
            # a full page gets past other classes' rows
            limit = _PAGE if len(self._lanes) > 1 else max(_SLOTS_MIN, self._window)
        rows = self._table.scan(lane.cursor, self._cursor, limit)
        lane.cursor = rows[-1][0] + "\0" if len(rows) == limit else ""
        for row, _ in rows:
            if _kind_of(row) == kind and not self._take(lane, row, now):
                lane.cursor = row
                return

    def _take(self, lane: _Lane, row: str, now: float) -> bool:
        """Handle a row if its class has capacity, and return whether it had."""
        if not self._left or not self._has_room(lane):
            return False
        self._left -= 1
        self._handle(row, now)
        return True

    def _has_room(self, lane: _Lane) -> bool:
        if lane.probe_at is not None:
            return not lane.running and lane.probe_at <= self._loop.time()
        is_in_window = len(lane.fresh) < self._window / len(self._lanes)
        return is_in_window and lane.running < max(_SLOTS_MIN, _SLOTS // len(self._lanes))

    def _plan(self, lane: _Lane, now: float) -> None:
        """Schedule the next poll for a class with overdue rows. `end` schedules one too."""
        if not lane.cursor:
            self.look_at(now + lane.retry_at - self._loop.time())
        elif self._has_room(lane):
            self.look_at(now)
        elif lane.fresh:
            self.look_at(now + min(lane.fresh.values()) - self._loop.time())
        else:
            self.look_at(
                now + (RETRY_S if lane.running or lane.probe_at is None else lane.probe_at - self._loop.time())
            )

    def _lane(self, row: str) -> _Lane:
        kind = _kind_of(row)
        return self._lanes.get(kind) or self._lanes.setdefault(kind, _Lane())


def _kind_of(row: str) -> str:
    return row.split("/", 3)[2]
