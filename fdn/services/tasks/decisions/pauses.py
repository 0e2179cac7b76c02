"""A node that was taken for dead, and has only paused. Pure.

A task leaves a holder that counts as dead. If that holder later reports the run, the death is refuted: it counts no
crash, and the run's end may still count. The task may have caused the pause, so its next holders get more time.
"""

import math
from typing import Final

from fdn.services.tasks.decisions.ledger import TaskLedger
from fdn.services.tasks.records import LapsedRun, TaskRecord

__all__ = ("PausedHolders", "note_lapse", "refute")

_LAPSED_MAX: Final = 8  # runs that one task remembers
_PATIENCE_S_FIRST: Final = 30.0  # the most after one pause
_PATIENCE_S_MAX: Final = 3600.0
_PATIENCE_GROWTH: Final = 4.0


def note_lapse(record: TaskRecord, now: float, *, is_counted: bool) -> None:
    """Remember a run whose node counts as dead. `is_counted` says whether that death counts as a crash."""
    run = LapsedRun(record.holder, record.stamp, now, is_counted, is_counted and not record.is_settled)
    record.lapsed = (*record.lapsed[1 - _LAPSED_MAX :], run)


def refute(record: TaskRecord, node: str, token: int, now: float) -> bool:
    """Take back the death of a run's node. Return whether the task has had such a run."""
    run = next((it for it in record.lapsed if (it.node, it.token) == (node, token)), None)
    if run is None:
        return False
    record.lapsed = tuple(it for it in record.lapsed if it is not run)
    record.crashes = max(0, record.crashes - run.is_crash)
    record.strikes = max(0, record.strikes - run.is_strike)
    most_s = min(_PATIENCE_GROWTH * record.patience_s or _PATIENCE_S_FIRST, _PATIENCE_S_MAX)
    record.patience_s = max(record.patience_s, min(2 * (now - run.at) + 5, most_s))
    return True


class PausedHolders:
    """The grants that stay with a holder which counts as dead, until their task's patience has passed.

    Attributes:
        step_at: When `overdue` has a result.
    """

    def __init__(self, ledger: TaskLedger) -> None:
        self._ledger = ledger
        self._until: dict[int, float] = {}  # by token
        self.step_at = math.inf

    def keep(self, records: list[TaskRecord], now: float) -> None:
        """Wait for the holders of exactly these tasks."""
        self._until = {it.stamp: self._until.get(it.stamp, now + it.patience_s) for it in records}
        self.step_at = min(self._until.values(), default=math.inf)

    def overdue(self, now: float) -> list[TaskRecord]:
        """Return the tasks whose holders have not come back in time, and forget them."""
        waiting = [it for it in map(self._ledger.held.get, self._until) if it is not None]
        late = [it for it in waiting if self._until[it.stamp] <= now]
        self.keep([it for it in waiting if self._until[it.stamp] > now], now)
        return late
