"""The time filter of task lists and bulk changes: which scheduled tasks `since` and `until` select. Pure.

A scheduled task has two times: when it entered that state, and when it is due. A program may mean either of them, so:

- A list shows the task if either time matches.
- A bulk cancellation or retry changes the task only if both times match.
- A bound in the future applies to the due time, because no task can have entered a state in the future.

The specification lets a client change every task in a page of `PAGE_MAX`. A page of exactly that size therefore holds
only the tasks that a bulk change may affect. To list the others too, request at most `TIME_FILTER_PAGE_MAX`.
"""

import math
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

from fdn.services.tasks.records import NEVER
from fdn.services.tasks.requests import PAGE_MAX, TaskInfo

__all__ = ("TIME_FILTER_PAGE_MAX", "SkipReason", "TaskTimeFilter", "skipped_text")

SkipReason: TypeAlias = Literal["expired", "scheduled"]
_REMEDIES: Final[dict[SkipReason, str]] = {
    "expired": "; a retry by id runs such a task",
    "scheduled": ", because the time filter must match both the due time and the time of scheduling; "
    "select such tasks by id, or without a time",
}
TIME_FILTER_PAGE_MAX: Final = PAGE_MAX - 1
_SKEW_S: Final = 1.0  # tolerated clock skew: another machine's present time must not count as the future


class TaskTimeFilter(NamedTuple):
    """The time filter of a request that is evaluated at `now`. Times are seconds since 1970, and 0 sets no bound."""

    since: float
    until: float
    now: float

    @property
    def latest_entry(self) -> float:
        """An upper bound for the time at which a listed task became scheduled, or 0 for none.

        `until` is such a bound even for a match by due time, because a task is due after it became scheduled.
        """
        return 0.0 if self._is_future(self.until) else self.until

    def lists(self, info: TaskInfo, page_size: int) -> bool:
        """Return whether a list shows a task.

        For other states than `scheduled`, the index scan has done the filtering.
        """
        return info.state != "scheduled" or (all if page_size == PAGE_MAX else any)(self._matches(info))

    def skips(self, info: TaskInfo, *, is_retry: bool) -> SkipReason | None:
        """Return why a bulk cancellation or retry skips a listed task, or None."""
        if is_retry and info.finished_at and 0 < info.expires_at <= self.now:
            return "expired"
        return "scheduled" if info.state == "scheduled" and not all(self._matches(info)) else None

    def _matches(self, info: TaskInfo) -> tuple[bool, bool]:
        """Return whether a scheduled task matches by its due time, and by the time at which it became scheduled."""
        due_at = info.due_at or NEVER
        # `scheduled_at` is 0 for a record without `entered`; see `TaskRecord.entered_position`
        entered_at = info.scheduled_at or max(info.submitted_at, info.started_at)
        until = self.until or math.inf
        is_late_enough = self.since <= (due_at if self._is_future(self.since) else entered_at)
        is_early_enough = (due_at if self._is_future(until) else entered_at) <= until
        return self.since <= due_at <= until, is_late_enough and is_early_enough

    def _is_future(self, bound: float) -> bool:
        return bound > self.now + _SKEW_S


def skipped_text(counts: Mapping[SkipReason, int]) -> str:
    """Return the message about the listed tasks that a bulk change has skipped."""
    return "; ".join(f"spared {count:,} {it} task{'s' * (count != 1)}{_REMEDIES[it]}" for it, count in counts.items())
