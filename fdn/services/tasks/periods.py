"""Which scheduled tasks `since` and `until` select. Pure.

A scheduled task has two times: its entry into that state, and its due time. Released programs mean either of them, so:

- A list shows the task if either time matches.
- A cancellation or a retry takes the task only if both times match.
- A bound in the future means the due time, because no task has entered a state then.

Clients of version 0.3.0 apply an order to every task of a list, and read that list in pages of `PAGE_MAX`.
A page of that size therefore holds only the tasks that an order may take. Later clients ask for `PERIOD_PAGE_MAX`.
"""

import math
from typing import Final, NamedTuple

from fdn.services.tasks.records import NEVER
from fdn.services.tasks.requests import PAGE_MAX, TaskInfo

__all__ = ("PERIOD_PAGE_MAX", "Period", "spared_text")

PERIOD_PAGE_MAX: Final = PAGE_MAX - 1
_SKEW_S: Final = 1.0  # the present time of another machine must not count as the future


class Period(NamedTuple):
    """The bounds of a request at the time `now`, in seconds since 1970. 0 sets no bound."""

    since: float
    until: float
    now: float

    @property
    def latest_entry(self) -> float:
        """The time after which no listed task has become scheduled, or 0. A task is due after its entry."""
        return 0.0 if self._is_future(self.until) else self.until

    def lists(self, info: TaskInfo, page_size: int) -> bool:
        """Return whether a list shows a task. The index of any other state has applied the bounds."""
        return info.state != "scheduled" or (all if page_size == PAGE_MAX else any)(self._matches(info))

    def spares(self, info: TaskInfo) -> bool:
        """Return whether a cancellation or a retry leaves a listed task alone."""
        return info.state == "scheduled" and not all(self._matches(info))

    def _matches(self, info: TaskInfo) -> tuple[bool, bool]:
        """Return whether a scheduled task matches by its due time, and whether it matches by its entry."""
        due_at = info.due_at or NEVER
        entered_at = info.scheduled_at or max(info.submitted_at, info.started_at)  # version 0.3.0 tells no entry
        until = self.until or math.inf
        is_late_enough = self.since <= (due_at if self._is_future(self.since) else entered_at)
        is_early_enough = (due_at if self._is_future(until) else entered_at) <= until
        return self.since <= due_at <= until, is_late_enough and is_early_enough

    def _is_future(self, bound: float) -> bool:
        return bound > self.now + _SKEW_S


def spared_text(count: int) -> str:
    """Tell of the listed tasks that an order has left alone."""
    return (
        f"spared {count:,} scheduled task{'s' * (count != 1)}, because the time filter must match "
        "both the due time and the time of scheduling; select such tasks by id, or without a time"
    )
