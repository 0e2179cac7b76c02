"""The count and the log lines for the due runs of a name's schedules that get no task of their own. Pure."""

import dataclasses
import math
from typing import Final

from fdn.runtime.parts.trends import counted
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.schedules import time_text

__all__ = ("SkippedRuns",)

_LINE_GAP_S: Final = 60.0  # between two log lines of one name
_LATE_S: Final = 60.0  # a shorter delay is routine for a frequent schedule, and gets no warning


@dataclasses.dataclass(slots=True)
class _Batch:
    """The skipped runs of the next log line. `task_id` is the first task that stands for one of them."""

    task_id: str
    first_at: float
    last_at: float = 0.0
    count: int = 0
    has_other_tasks: bool = False
    is_late: bool = False


class SkippedRuns:
    """Counts skipped runs, and sums them up in at most one log line a minute.

    Attributes:
        step_at: When `step` has a line to log.
    """

    def __init__(self, store: TaskStore) -> None:
        self._store = store
        self._batch: _Batch | None = None
        self._logged_at = -math.inf
        self.step_at = math.inf

    def add(self, task_id: str, count: int, first_at: float, last_at: float, due_at: float, now: float) -> None:
        """Record the runs from `first_at` to `last_at`, for which a task stands that was due at `due_at`."""
        totals = self._store.row.totals
        totals["skipped"] = totals.get("skipped", 0) + count
        batch = self._batch = self._batch or _Batch(task_id, first_at)
        batch.first_at = min(batch.first_at, first_at)
        batch.last_at = max(batch.last_at, last_at)
        batch.count += count
        batch.has_other_tasks |= task_id != batch.task_id
        batch.is_late |= now - due_at >= _LATE_S
        self.step_at = min(self._logged_at, now) + _LINE_GAP_S  # the clock may have been set back

    def step(self, now: float) -> None:
        """Log the recorded runs. Call it from `step_at` on."""
        if (batch := self._batch) is None:
            return
        self._batch = None
        self.step_at = math.inf
        self._logged_at = now
        times = " to ".join(dict.fromkeys(map(time_text, (batch.first_at, batch.last_at))))
        tasks = f"{batch.task_id} and other tasks make" if batch.has_other_tasks else f"{batch.task_id} makes"
        text = f"skips {counted(batch.count, 'scheduled run')}, due {times}; {tasks} up for that"
        self._store.log_lines.append((batch.is_late, text))
