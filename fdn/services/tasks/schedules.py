"""The due times of a task's `cron` or `every` schedule. All times are seconds since 1970. Pure."""

import datetime
from typing import Final

from fdn.runtime.clocks.schedule import Interval, Schedule
from fdn.services.tasks.records import QueuePolicy

__all__ = (
    "CLOCK_AHEAD_S",
    "clamp_due",
    "first_due",
    "last_due",
    "next_due",
    "run_id",
    "skip_due",
    "time_text",
)

# a stored time further ahead than this counts as wrong; a smaller step back of the clock is waited out
CLOCK_AHEAD_S: Final = 5.0


def first_due(policy: QueuePolicy, now: float) -> float:
    """Return the first due time after `now`, or 0 without a schedule.

    Raises:
        ConfigError: The schedule is invalid.
    """
    return _schedule(policy).first(now) if policy.cron or policy.every_s else 0.0


def next_due(policy: QueuePolicy, due_at: float, now: float) -> float:
    """Return the first due time after both `due_at` and `now`."""
    return _schedule(policy).after(due_at, now)[0]


def skip_due(policy: QueuePolicy, due_at: float, now: float) -> tuple[float, int]:
    """Return `next_due`, and the number of due times between `due_at` and it. A cron schedule counts at most 1,000."""
    return _schedule(policy).after(due_at, now)


def last_due(policy: QueuePolicy, due_at: float, now: float) -> float:
    """Return the latest due time from `due_at` up to `now`."""
    schedule = _schedule(policy)
    if not policy.cron:
        return due_at + schedule.after(due_at, now)[1] * policy.every_s
    end = now  # a binary search, because an outage may span millions of due times
    while (following := schedule.first(due_at)) <= end:
        middle = (following + end) / 2
        if (later := schedule.first(middle)) <= end:
            due_at = later
        else:
            due_at, end = following, middle
    return due_at


def clamp_due(policy: QueuePolicy, due_at: float, now: float) -> float:
    """Return a stored due time, or the first due time after `now` if a clock that was ahead has stored a later one."""
    first = first_due(policy, now)
    return first if due_at > first + CLOCK_AHEAD_S else due_at


def run_id(name: str, due_at: float) -> str:
    """Return the id of a schedule's task, such as `report@2030-01-31T04:30:00Z`."""
    return f"{name}@{time_text(due_at)}"


def time_text(due_at: float) -> str:
    """Return a due time in UTC, such as `2030-01-31T04:30:00Z`."""
    moment = datetime.datetime.fromtimestamp(due_at, datetime.UTC).replace(tzinfo=None)
    return f"{moment.isoformat(timespec='milliseconds' if due_at % 1 else 'seconds')}Z"


def _schedule(policy: QueuePolicy) -> Schedule:
    if not policy.cron:
        return Interval(policy.every_s)
    from fdn.runtime.clocks.cron import Cron  # here, because few apps need what it imports

    return Cron(policy.cron, policy.timezone, is_stored=True)
