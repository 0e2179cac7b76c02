"""Correction of stored times that were computed while a leader's wall clock was ahead. Pure.

Such times would stall a task name long after the clock is set right. Three kinds have a known upper bound, and are
clamped to it: a schedule's next run, the end of a `key_rate` cooldown, and the stamp from which an ended task's
retention counts. A task's delay or explicit start time has no such bound, and stays unchanged.
"""

import math
from typing import Final

from fdn.services.tasks.decisions.key_limits import KeyLimits
from fdn.services.tasks.decisions.periodic_scheduler import PeriodicScheduler
from fdn.services.tasks.decisions.task_store import KEY_TIMER, SCHEDULE_TIMER, TaskStore
from fdn.services.tasks.records import STAMP_DIGITS, TaskRecord, position_of, stamp_of
from fdn.services.tasks.requests import ENDED
from fdn.services.tasks.schedules import CLOCK_AHEAD_S

__all__ = ("FutureTimeCorrector",)

_PAGE: Final = 32


class FutureTimeCorrector:
    """Scans the stored times of one task name when a leadership begins, and after the clock was set back.

    Attributes:
        step_at: When `step` has work.
    """

    def __init__(self, store: TaskStore, scheduler: PeriodicScheduler, keys: KeyLimits) -> None:
        self._store = store
        self._scheduler = scheduler
        self._keys = keys
        self._stepped_at = math.inf
        self._cursor = ""  # position of the backward scan of the timers; empty when the scan is done
        self.step_at = math.inf

    def step(self, now: float) -> None:
        """Correct a bounded number of times."""
        # True at the first step, and after the clock went back by over a second. The cursor "~" sorts after all
        # positions.
        if now < self._stepped_at - 1:
            self._scheduler.clamp_declared(now)
            self._cursor = "~"
            self.step_at = now
        self._stepped_at = now
        if self.step_at <= now:
            # `|` does not short-circuit, so both scans advance.
            has_more = self._clamp_timers(now) | self._clamp_ended_tasks(now)
            self.step_at = now if has_more else math.inf

    def restore_stamp(self, record: TaskRecord, now: float) -> bool:
        """Restore the stamp of an ended task that was wrongly clamped while the clock was behind.

        The task would otherwise be deleted too early. Return whether its stamp was restored.
        """
        # A stamp is a time in microseconds. A clamped one lies well before `finished_at`. It is restored only if
        # `finished_at` has passed, and `keep` has not run out since.
        if not max(record.stamp / 1e6 + CLOCK_AHEAD_S, now - self._store.row.policy.keep_s) < record.finished_at <= now:
            return False
        self._store.restamp(record, record.finished_at)
        return True

    def _clamp_timers(self, now: float) -> bool:
        """Clamp one page of schedules and key cooldowns, the latest first. Return whether the scan continues."""
        page = self._store.timers.last(now + CLOCK_AHEAD_S, self._cursor, _PAGE) if self._cursor else []
        # Timers far ahead are normal, so the scan goes on only with evidence of a wrong clock. The evidence is a clamp
        # on this page, or a future `row.stamp`, which is the last stamp given out and never falls.
        is_suspect = self._store.row.stamp > stamp_of(now + CLOCK_AHEAD_S)
        for _, subject in page:
            if subject[0] == SCHEDULE_TIMER:
                is_suspect |= self._scheduler.clamp_stored(subject[1:], now)
            elif subject[0] == KEY_TIMER:
                is_suspect |= self._keys.clamp_cooldown(subject[1:], now)
        self._cursor = position_of(stamp_of(page[-1][0]), page[-1][1]) if is_suspect and page else ""
        return bool(self._cursor)

    def _clamp_ended_tasks(self, now: float) -> bool:
        """Move one page of future stamps of ended tasks back to the present. Return whether there were any."""
        store, start = self._store, position_of(stamp_of(now + CLOCK_AHEAD_S))
        if store.row.stamp < stamp_of(now + CLOCK_AHEAD_S):
            return False
        ids = [it[STAMP_DIGITS:] for state in ENDED for it in store.positions(state, _PAGE, start)]
        for record in filter(None, map(store.get, ids)):
            self._store.restamp(record, min(record.finished_at or now, now))
        return bool(ids)
