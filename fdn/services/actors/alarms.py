"""Walks through the due rows of one partition, and gives each actor class its share of the running alarms.

One cursor passes each row once. A class that has no free slot, or no node, keeps a cursor of its own behind it.
A congestion window bounds the alarms that have just begun, since a call waits behind all their work on the loop.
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
_PAGE: Final = 256  # rows that one look reads with one cursor
_SLOTS: Final = 256  # which the busy classes share
_SLOTS_MIN: Final = 16  # of one class
_WINDOW_MAX: Final = 64  # fresh alarms, which the busy classes share
_WINDOW_MIN: Final = 2
_FRESH_S: Final = 0.25  # an alarm that runs for longer waits for something, and leaves the window
_LATE_S: Final = 0.005  # of a look, from which the loop counts as busy
_SLEEP_S_MAX: Final = 60.0  # the wall clock may be set


def due_row(actor: str, at: float) -> str:
    """Return the key of the row that is due at a wall time."""
    return f"d/{math.ceil(at * 1000):012x}/{actor}"


def actor_of(row: str) -> str:
    """Return the actor of a due row."""
    return row.split("/", 2)[2]


@dataclasses.dataclass(slots=True)
class _Lane:
    """One class that has running or overdue rows. Its times are the loop's."""

    running: int = 0
    fresh: dict[str, float] = dataclasses.field(default_factory=dict)  # when each running row leaves the window
    cursor: str = ""  # the first row that was passed over
    retry_from: str = ""  # the first row that is due after its handling
    retry_at: float = math.inf
    probe_at: float | None = None  # while the class has no node: when to try one row


class DueRows:
    """Calls `handle` for each due row, and again while the row stays.

    Args:
        handle: Takes a row and the wall time. It calls `begin` and `end` around the work that it starts.

    Attributes:
        due_at: The wall time of the next look.
    """

    def __init__(self, table: Table, wall: Callable[[], float], handle: Callable[[str, float], None]) -> None:
        self._table = table
        self._wall = wall
        self._handle = handle
        self._loop = asyncio.get_running_loop()
        self._cursor = _FIRST
        self._lanes: dict[str, _Lane] = {}
        self._window = _WINDOW_MIN
        self._left = 0  # rows that the running look may still handle with one cursor
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self.due_at = math.inf

    def __contains__(self, kind: str) -> bool:
        return kind in self._lanes

    def close(self) -> None:
        """End the looks."""
        self._is_closed = True
        cancel(self._timer)

    def add(self, row: str, at: float) -> None:
        """Note a new row, which is due at the wall time `at`."""
        if row < self._cursor:
            lane = self._lane(row)
            lane.cursor = min(lane.cursor or row, row)
        self.look_at(at)

    def retry(self, row: str, after_s: float) -> None:
        """Handle a row again, unless its time has yet to come."""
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
        """Free a slot. `is_served` says whether some node runs the class's alarms, if the work has shown that."""
        lane = self._lane(row)
        lane.running -= 1
        lane.fresh.pop(row, None)
        if is_served is not None:
            lane.probe_at = None if is_served else self._loop.time() + RETRY_S
        if lane.cursor or not lane.running:
            self.look_at(self._wall())

    def look_at(self, at: float) -> None:
        """Look for due rows at the wall time `at`, unless an earlier look is planned."""
        if at < self.due_at and not self._is_closed:
            if self._timer is not None:
                self._timer.cancel()
            self.due_at = at
            planned_at = self._loop.time() + min(max(at - self._wall(), 0.001), _SLEEP_S_MAX)
            self._timer = self._loop.call_at(planned_at, self._look, planned_at, context=contextvars.Context())

    def _look(self, planned_at: float) -> None:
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
        """Halve the window while the loop is late. Otherwise widen it by one, and by each alarm that waits."""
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
        if not lane.cursor and lane.retry_at <= self._loop.time():
            lane.cursor, lane.retry_from, lane.retry_at = lane.retry_from, "", math.inf
        self._left = self._window
        if not lane.cursor or not self._has_room(lane):
            return
        if lane.probe_at is not None:
            limit = _SLOTS_MIN
        else:
            limit = _PAGE if len(self._lanes) > 1 else max(_SLOTS_MIN, self._window)  # a page passes other classes
        rows = self._table.scan(lane.cursor, self._cursor, limit)
        lane.cursor = rows[-1][0] + "\0" if len(rows) == limit else ""
        for row, _ in rows:
            if _kind_of(row) == kind and not self._take(lane, row, now):
                lane.cursor = row
                return

    def _take(self, lane: _Lane, row: str, now: float) -> bool:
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
        """Plan the next look for a class with overdue rows. The end of running work plans one too."""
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
