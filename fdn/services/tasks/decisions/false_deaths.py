"""Handling of task holders that were declared dead, but had only paused. Pure.

When the failure detector declares a node dead, the leader takes back its tasks, and remembers each run as *lapsed*. If
the node later reports such a run, the death is *refuted*: the crash is no longer counted, and the run's outcome may
still be accepted.
A node that restarts on an older copy of its `data_dir` may seem to have only paused, so its death may not count.

The task itself may have caused the pause, and would then be reassigned in every run. So a refuted death gives the task
a grace period, for which it stays with a later holder that is declared dead.
"""

import math
from typing import Final

from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.records import LapsedRun, TaskRecord

__all__ = ("HolderGracePeriods", "record_lapsed_run", "refute_death")

_LAPSED_MAX: Final = 8  # lapsed runs that one task remembers
_FIRST_GRACE_S_MAX: Final = 30.0  # the longest grace period after the first refuted death
_GRACE_S_MAX: Final = 3600.0
_GRACE_GROWTH: Final = 4.0


def record_lapsed_run(record: TaskRecord, now: float, *, is_counted: bool) -> None:
    """Remember the run of a holder that was declared dead. `is_counted` is whether the death counts as a crash."""
    run = LapsedRun(record.holder, record.stamp, now, is_counted, is_counted and not record.is_settled)
    record.lapsed = (*record.lapsed[1 - _LAPSED_MAX :], run)


def refute_death(record: TaskRecord, node: str, token: int, now: float) -> bool:
    """Undo the crash counts of a lapsed run whose node is alive, and extend the task's grace period.

    Return False if the task has no lapsed run with this node and token.
    """
    run = next((it for it in record.lapsed if (it.node, it.token) == (node, token)), None)
    if run is None:
        return False
    record.lapsed = tuple(it for it in record.lapsed if it is not run)
    record.crashes = max(0, record.crashes - run.is_crash)
    record.strikes = max(0, record.strikes - run.is_strike)
    # `patience_s` is the task's grace period. It grows to twice the observed pause plus 5 s, within this limit.
    limit_s = min(_GRACE_GROWTH * record.patience_s or _FIRST_GRACE_S_MAX, _GRACE_S_MAX)
    record.patience_s = max(record.patience_s, min(2 * (now - run.at) + 5, limit_s))
    return True


class HolderGracePeriods:
    """The grace periods of tasks whose holders are declared dead. Each task stays granted until its period ends.

    Attributes:
        step_at: When the next grace period ends.
    """

    def __init__(self, store: TaskStore) -> None:
        self._store = store
        self._until: dict[int, float] = {}  # the end of each grace period, by fencing token
        self.step_at = math.inf

    def track(self, records: list[TaskRecord], now: float) -> None:
        """Track exactly these tasks. A task that is already tracked keeps its deadline."""
        self._until = {it.stamp: self._until.get(it.stamp, now + it.patience_s) for it in records}
        self.step_at = min(self._until.values(), default=math.inf)

    def overdue(self, now: float) -> list[TaskRecord]:
        """Return the tasks whose grace periods have ended, and stop tracking them."""
        waiting = [it for it in map(self._store.held.get, self._until) if it is not None]
        late = [it for it in waiting if self._until[it.stamp] <= now]
        self.track([it for it in waiting if self._until[it.stamp] > now], now)
        return late
