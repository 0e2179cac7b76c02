"""Brings back the times that a name has derived from a clock that was ahead. Pure.

Schedules, the pauses of keys and the expiry of results have an upper bound. A delay or an explicit start has none.
"""

import math
from typing import Final

from fdn.services.tasks.decisions.keys import KeyLimits
from fdn.services.tasks.decisions.ledger import KEY_TIMER, SCHEDULE_TIMER, TaskLedger
from fdn.services.tasks.decisions.timetable import Timetable
from fdn.services.tasks.records import STAMP_DIGITS, TaskRecord, position_of, stamp_of
from fdn.services.tasks.requests import ENDED
from fdn.services.tasks.schedules import AHEAD_S

__all__ = ("FutureTimes",)

_PAGE: Final = 32


class FutureTimes:
    """Looks through one name's times when a leadership begins, and after the clock was set back.

    Attributes:
        step_at: When `step` has work.
    """

    def __init__(self, ledger: TaskLedger, timetable: Timetable, keys: KeyLimits) -> None:
        self._ledger = ledger
        self._timetable = timetable
        self._keys = keys
        self._stepped_at = math.inf
        self._cursor = ""  # in the timers, from the latest on; empty after the last page
        self.step_at = math.inf

    def step(self, now: float) -> None:
        """Correct a bounded number of times."""
        if now < self._stepped_at - 1:
            self._timetable.bound_declared(now)
            self._cursor = "~"
            self.step_at = now
        self._stepped_at = now
        if self.step_at <= now:
            has_more = self._bound_timers(now) | self._bound_ends(now)
            self.step_at = now if has_more else math.inf

    def restores(self, record: TaskRecord, now: float) -> bool:
        """Keep an expiring task whose end was taken for a future one, while the clock was behind."""
        if not max(record.stamp / 1e6 + AHEAD_S, now - self._ledger.row.policy.keep_s) < record.finished_at <= now:
            return False
        self._restamp(record, record.finished_at)
        return True

    def _bound_timers(self, now: float) -> bool:
        page = self._ledger.timers.last(now + AHEAD_S, self._cursor, _PAGE) if self._cursor else []
        is_suspect = self._ledger.row.stamp > stamp_of(now + AHEAD_S)
        for _, subject in page:
            if subject[0] == SCHEDULE_TIMER:
                is_suspect |= self._timetable.bound(subject[1:], now)
            elif subject[0] == KEY_TIMER:
                is_suspect |= self._keys.bound_rest(subject[1:], now)
        self._cursor = position_of(stamp_of(page[-1][0]), page[-1][1]) if is_suspect and page else ""
        return bool(self._cursor)

    def _bound_ends(self, now: float) -> bool:
        ledger, start = self._ledger, position_of(stamp_of(now + AHEAD_S))
        if ledger.row.stamp < stamp_of(now + AHEAD_S):
            return False
        ids = [it[STAMP_DIGITS:] for state in ENDED for it in ledger.positions(state, _PAGE, start)]
        for record in filter(None, map(ledger.get, ids)):
            self._restamp(record, min(record.finished_at or now, now))
        return bool(ids)

    def _restamp(self, record: TaskRecord, at: float) -> None:
        self._ledger.take_out(record)
        record.stamp = stamp_of(at)
        self._ledger.put_in(record)
