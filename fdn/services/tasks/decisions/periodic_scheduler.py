"""The periodic scheduler of one task name: it submits tasks by `cron` or `every`. Pure.

A name has at most one *declared* schedule, from `@app.task`, and any number of *stored* schedules, from
`tasks.schedule`.

The runs of one schedule never overlap: while its last task has begun and not ended, the schedule is *held up*. Missed
runs are coalesced into one task. A task of the schedule that still waits for its first run also covers the runs that
fall due meanwhile.

A run that is retried by hand becomes its schedule's last task. While another is unfinished, it is *queued*: it has no
due time, and no place in the queue of its unique key.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.errors import Overloaded
from fdn.runtime.parts.trends import counted
from fdn.services.tasks.arguments import have_equal_bytes
from fdn.services.tasks.decisions.parked_tasks import has_unfit_arguments
from fdn.services.tasks.decisions.task_store import SCHEDULE_TIMER, TaskStore
from fdn.services.tasks.records import SEPARATOR, QueuePolicy, TaskRecord, stamp_of
from fdn.services.tasks.requests import ENDED, NewSchedule, NewTask
from fdn.services.tasks.schedules import (
    CLOCK_AHEAD_S,
    clamp_due,
    first_due,
    last_due,
    next_due,
    run_id,
    skip_due,
    time_text,
)
from fdn.services.tasks.settings import TaskSettings

__all__ = ("PeriodicScheduler", "StoredSchedule", "is_queued_run", "timing_of")

# Kinds of rows, by schedule id: a `StoredSchedule`, and the id of a deleted schedule's unfinished task.
_ROWS: Final = "schedule"
_LAST: Final = "last"
_QUEUED: Final = "retried"  # the kind of row of a queued run, by the ids of its schedule and of itself
_FAILED_RUNS_MAX: Final = 8  # bounded, because they are in the name's row, which each change rewrites
_LINE_GAP_S: Final = 60.0  # between two log lines of one name
_LATE_S: Final = 60.0  # a shorter delay is routine for a frequent schedule, and gets no warning


class StoredSchedule(msgspec.Struct):
    """The stored state of a schedule that `tasks.schedule` has added.

    Attributes:
        given: The schedule as it was submitted.
        due_at: When the next run is due.
        last_id: The id of the schedule's last task.
        is_held_up: Whether the schedule is due, and waits for the end of that task.
        is_input: Whether pydantic validates the arguments of its tasks. An earlier release stores False.
    """

    given: NewSchedule
    due_at: float
    last_id: str = ""
    is_held_up: bool = False
    is_input: bool = False


def timing_of(schedule: NewSchedule) -> QueuePolicy:
    """Return a schedule's times in the form of a declared schedule."""
    return QueuePolicy(cron=schedule.cron, timezone=schedule.timezone, every_s=schedule.every_s)


def is_queued_run(store: TaskStore, record: TaskRecord) -> bool:
    """Return whether a retried run waits for another run of its schedule."""
    return store.get_row(_QUEUED, record.schedule + SEPARATOR + record.id) is not None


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
    """Counts the due runs that get no task of their own, and sums them up in at most one log line a minute.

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


class PeriodicScheduler:
    """Submits the tasks of one name's schedules when they are due.

    Args:
        submit: Stores a task. It takes the task, the current time, the stored schedule's id or an empty string, and
            `StoredSchedule.is_input`.

    Attributes:
        skipped: Reports the due runs that get no task of their own.
    """

    def __init__(self, store: TaskStore, settings: TaskSettings, submit: Callable[[NewTask, float, str, bool], None]):
        self._store = store
        self._settings = settings
        self._submit = submit
        self.skipped = SkippedRuns(store)

    # -- the declared schedule

    def declared_due_at(self) -> float:
        """Return when `run_declared` has work."""
        row = self._store.row
        # `schedule_at` is the next due time, or 0 without a declared schedule. `scheduled_id` is its last task.
        return row.schedule_at if row.schedule_at and not self._is_busy(row.scheduled_id, row.schedule_at) else math.inf

    def run_declared(self, now: float) -> None:
        """Submit one task for all due runs of the declared schedule, unless its previous task is unfinished."""
        store, row = self._store, self._store.row
        if self._is_busy(row.scheduled_id, row.schedule_at) or self._is_expiring(row.scheduled_id, now):
            return
        # Otherwise the last task still waits for its first run, and covers the due runs.
        if is_new := self._has_ended(row.scheduled_id):
            task = self._task_for(NewSchedule(store.name), row.policy, row.schedule_at, now)
            row.scheduled_id = task.id
            self._submit(task, now, "", True)
        row.schedule_at = self._advance(row.policy, row.schedule_at, row.scheduled_id, now, is_new=is_new)
        store.is_changed = True

    def change_declared(self, new: QueuePolicy, now: float) -> None:
        """Give the declared schedule the times of `new`, which is about to apply. An overdue run is made up first.

        A schedule that stops, and returns before it has missed two runs, continues: its only node may have restarted.
        """
        row = self._store.row
        stopped, row.stopped_schedule = row.stopped_schedule, None
        if not new.has_schedule:
            row.stopped_schedule, row.schedule_at = (row.policy.timing, row.schedule_at), 0.0
        elif stopped is not None and stopped[0] == new.timing and now < next_due(new, stopped[1], stopped[1]):
            row.schedule_at = clamp_due(new, stopped[1], now)
        else:
            if 0 < row.schedule_at <= now:
                self.run_declared(now)
            if not 0 < row.schedule_at <= now:  # otherwise the run still waits for the schedule's last task
                row.schedule_at = first_due(new, now)

    def clamp_declared(self, now: float) -> None:
        """Reschedule the declared schedule if a clock that was ahead has put its next run too far in the future."""
        row = self._store.row
        if row.schedule_at and (due_at := clamp_due(row.policy, row.schedule_at, now)) != row.schedule_at:
            row.schedule_at = due_at
            self._store.is_changed = True

    # -- stored schedules

    def clamp_stored(self, schedule_id: str, now: float) -> bool:
        """Reschedule a stored schedule if a clock that was ahead has postponed its next run. Return whether it did."""
        if (schedule := self.get(schedule_id)) is None:
            return False
        if (due_at := clamp_due(timing_of(schedule.given), schedule.due_at, now)) == schedule.due_at:
            return False
        self._index(schedule, False)
        schedule.due_at = due_at
        self._index(schedule, True)
        return True

    def get(self, schedule_id: str) -> StoredSchedule | None:
        """Return a stored schedule, or None."""
        stored = self._store.get_row(_ROWS, schedule_id)
        return None if stored is None else msgspec.msgpack.decode(stored, type=StoredSchedule)

    def page(self, after: str, limit: int) -> list[StoredSchedule]:
        """Return the stored schedules whose ids follow `after`."""
        return [it for it in map(self.get, self._store.row_ids(_ROWS, after, limit)) if it is not None]

    def put(self, given: NewSchedule, now: float) -> None:
        """Add or replace a schedule. It keeps its due time if its times are unchanged, or if that run is overdue.

        Raises:
            Overloaded: The name has too many schedules.
        """
        former, limit = self.get(given.id), self._settings.schedules_max
        if former is None and self._store.row.schedules >= limit:
            hint = "remove schedules, or raise the setting"
            raise Overloaded(f"task {self._store.name} has tasks.schedules_max={limit} schedules", hint=hint)
        keeps_due = former is not None and (timing_of(former.given) == timing_of(given) or former.due_at <= now)
        due_at = former.due_at if former and keeps_due else first_due(timing_of(given), now)
        self.remove(given.id)
        last_id = former.last_id if former else (self._store.get_row(_LAST, given.id) or b"").decode()
        self._store.put_row(_LAST, given.id, None)
        self._index(StoredSchedule(given, due_at, last_id, is_input=self._store.may_note()), True)

    def remove(self, schedule_id: str) -> bool:
        """Delete a schedule, and return whether there was one. Its last task stays."""
        if (schedule := self.get(schedule_id)) is not None:
            self._index(schedule, False)
            if not self._has_ended(schedule.last_id):  # a new schedule with this id must not overlap that task
                self._store.put_row(_LAST, schedule_id, schedule.last_id.encode())
        return schedule is not None

    def run(self, schedule_id: str, now: float) -> None:
        """Submit the task of a stored schedule that is due, or mark the schedule as held up."""
        if (schedule := self.get(schedule_id)) is None:
            return
        self._index(schedule, False)
        schedule.is_held_up = self._is_busy(schedule.last_id, schedule.due_at) or self._is_expiring(
            schedule.last_id, now
        )
        if not schedule.is_held_up:
            timing = timing_of(schedule.given)
            if is_new := self._has_ended(schedule.last_id):
                task = self._task_for(schedule.given, timing, schedule.due_at, now)
                schedule.last_id = task.id
                self._submit(task, now, schedule_id, schedule.is_input)
            schedule.due_at = self._advance(timing, schedule.due_at, schedule.last_id, now, is_new=is_new)
        self._index(schedule, True)

    def outdated_run(self, schedule_id: str) -> TaskRecord | None:
        """Return a stored schedule's last task if it is parked for arguments that the schedule has replaced."""
        if (schedule := self.get(schedule_id)) is None or (last := self._store.get(schedule.last_id)) is None:
            return None
        if not self._store.workflows.is_parked(last.id) or not has_unfit_arguments(last.error):
            return None
        is_current = last.parameters == schedule.given.parameters and have_equal_bytes(
            last.packed, schedule.given.packed
        )
        return None if is_current else last

    def warn_of_waiting_run(self, former: StoredSchedule | None) -> None:
        """Warn if a replaced schedule has got other arguments, and its last task has yet to start with the old ones."""
        if former is None or (schedule := self.get(former.given.id)) is None:
            return
        last = self._store.get(schedule.last_id)
        if last is None or last.state in ENDED or last.started_at:
            return
        if not any(have_equal_bytes(schedule.given.packed, it.packed) for it in (former.given, last)):
            text = f"{last.id} keeps the former arguments of its schedule; cancel it if it must not run with them"
            self._store.log_lines.append((True, text))

    def make_up(self, schedule_id: str, now: float) -> None:
        """Submit a task in place of a stored schedule's cancelled one, unless another run is due or unfinished."""
        schedule = self.get(schedule_id)
        if schedule is not None and schedule.due_at > now and self._has_ended(schedule.last_id):
            task = self._task_for(schedule.given, timing_of(schedule.given), now, now)
            while self._store.get(task.id) is not None:  # the cancelled task is of the same millisecond
                task.id += "+"
            self._index(schedule, False)
            schedule.last_id = task.id
            self._submit(task, now, schedule_id, schedule.is_input)
            self._index(schedule, True)

    def has_submitted(self, record: TaskRecord) -> bool:
        """Return whether a task is a run of a stored schedule, or the last run of the declared one."""
        return bool(record.schedule) or record.id == self._store.row.scheduled_id

    def record_outcome(self, record: TaskRecord) -> None:
        """Remember that a schedule's task has failed, beyond `keep`. The schedule's next success clears that."""
        failed = self._store.row.failed_runs
        if record.state != "cancelled":
            failed.pop(record.schedule, None)
        if record.state == "failed":
            failed[record.schedule] = record.id, record.finished_at
            if len(failed) > _FAILED_RUNS_MAX:
                del failed[next(iter(failed))]

    def failed_runs(self) -> list[tuple[str, float]]:
        """Return the id and the end of the failed last tasks of the existing schedules, the oldest first."""
        row = self._store.row
        return [run for key, run in row.failed_runs.items() if (self.get(key) if key else row.schedule_at)]

    def is_run(self, record: TaskRecord) -> bool:
        """Return whether a task is a run of any schedule. The declared schedule takes any task with such an id."""
        return bool(record.schedule) or (bool(self._store.row.scheduled_id) and self._has_declared_id(record))

    def on_retry(self, record: TaskRecord) -> None:
        """Make an ended run its schedule's last task, or queue it. A leader of the last release knows no queue."""
        if self._has_ended(last_id := self._last_id(record.schedule)):
            self._set_last_id(record.schedule, record.id)
        elif last_id != record.id and not record.holder and self._store.may_note():
            self._store.put_row(_QUEUED, record.schedule + SEPARATOR + record.id, b"1")

    def on_end(self, record: TaskRecord, now: float) -> list[TaskRecord]:
        """Resume the schedule that an ended run has held up. Return the queued runs whose turn has come."""
        store = self._store
        if is_queued_run(store, record):
            store.put_row(_QUEUED, record.schedule + SEPARATOR + record.id, None)
            return []
        if store.get_row(_LAST, record.schedule) == record.id.encode():
            store.put_row(_LAST, record.schedule, None)
        if (schedule := self.get(record.schedule)) is not None and schedule.is_held_up:
            self._index(schedule, False)
            schedule.is_held_up = False
            if schedule.due_at > now + CLOCK_AHEAD_S:  # it was already due, even if the clock was ahead then
                schedule.due_at = now
            self._index(schedule, True)
        # A stored schedule with the name as its id may share its last task with the declared schedule.
        schedule_ids = {record.schedule, "", store.name} if self._has_declared_id(record) else {record.schedule}
        return [it for it in map(self._dequeue, sorted(schedule_ids)) if it is not None]

    def _dequeue(self, schedule_id: str) -> TaskRecord | None:
        """Make a schedule's oldest queued run its last task, if that place is free. Return that run."""
        prefix = schedule_id + SEPARATOR
        first = "".join(self._store.row_ids(_QUEUED, prefix, 1))
        if not first.startswith(prefix) or not self._has_ended(self._last_id(schedule_id)):
            return None
        self._store.put_row(_QUEUED, first, None)
        self._set_last_id(schedule_id, task_id := first.removeprefix(prefix))
        return self._store.get(task_id)

    def _has_declared_id(self, record: TaskRecord) -> bool:
        return record.id.startswith(f"{self._store.name}@")

    def _last_id(self, schedule_id: str) -> str:
        """Return the id of the last task of a stored or deleted schedule, or of the declared one for an empty id."""
        if not schedule_id:
            return self._store.row.scheduled_id
        schedule = self.get(schedule_id)
        return schedule.last_id if schedule else (self._store.get_row(_LAST, schedule_id) or b"").decode()

    def _set_last_id(self, schedule_id: str, task_id: str) -> None:
        if not schedule_id:
            self._store.row.scheduled_id = task_id
            self._store.is_changed = True
        elif (schedule := self.get(schedule_id)) is not None:
            schedule.last_id = task_id
            self._store.put_row(_ROWS, schedule_id, msgspec.msgpack.encode(schedule))
        else:
            self._store.put_row(_LAST, schedule_id, task_id.encode())

    def _advance(self, timing: QueuePolicy, due_at: float, task_id: str, now: float, *, is_new: bool) -> float:
        """Return a schedule's next due time, and report the runs from `due_at` on that get no task of their own.

        The task `task_id` stands for all of those runs. `is_new` means that it was submitted for one of them.
        """
        next_at, later = skip_due(timing, due_at, now)
        if later or not is_new:
            latest_at = last_due(timing, due_at, now)
            # The task's id holds the first due time, unless that run has expired.
            is_first_run = is_new and task_id.rstrip("+").endswith(run_id("", due_at))
            first_at = next_due(timing, due_at, due_at) if is_first_run else due_at
            waiting = None if is_new else self._store.get(task_id)
            task_due_at = due_at if waiting is None else waiting.submitted_at
            self.skipped.add(task_id, later + (not is_new), first_at, latest_at, task_due_at, now)
        return next_at

    def _task_for(self, given: NewSchedule, timing: QueuePolicy, due_at: float, now: float) -> NewTask:
        """Return one task for all runs from `due_at` up to `now`. Its expiry counts from the latest of those runs.

        Its id contains the time of the first run, or of the latest if the first has expired. A task that has already
        expired is still stored, so that lists and counts show its expiry.
        """
        policy = self._store.row.policy
        task = NewTask(packed=given.packed, is_checked=given.is_checked, headers=given.headers)
        task.parameters = given.parameters
        if policy.expires_s:
            lifetime_s = policy.expires_s + (policy.debounce_s or 0.0)
            latest_at = last_due(timing, due_at, now)
            task.expires_at = latest_at + lifetime_s
            due_at = latest_at if due_at + lifetime_s <= now else due_at
        task.id = run_id(given.id, due_at)
        # A stored schedule with the name as its id shares the ids of the declared schedule.
        twin = self._store.get(task.id) if given.id == self._store.name and policy.has_schedule else None
        if twin is not None and not have_equal_bytes(twin.packed, task.packed):
            task.id += "+"
        return task

    def _index(self, schedule: StoredSchedule, is_set: bool) -> None:
        """Store a schedule with its timer or overdue entry, or delete both if `is_set` is false."""
        store, schedule_id = self._store, schedule.given.id
        store.put_row(_ROWS, schedule_id, msgspec.msgpack.encode(schedule) if is_set else None)
        if schedule.is_held_up:
            store.overdue_schedules.mark(schedule.due_at, schedule_id, is_set)
        else:
            store.timers.mark(schedule.due_at, SCHEDULE_TIMER + schedule_id, is_set)
        store.row.schedules += 1 if is_set else -1
        store.is_changed = True

    def _is_busy(self, last_id: str, due_at: float) -> bool:
        """Return whether a schedule's last task holds the schedule up.

        A task that was ready at `due_at`, and has never begun, does not: it covers the run that is due.
        """
        if (last := self._store.get(last_id)) is None or (last.state in ENDED and not last.holder):
            return False
        # A waiting task's `stamp` is the time at which it became ready, in microseconds.
        return last.state != "waiting" or last.started_at > 0 or last.stamp > stamp_of(due_at)

    def _is_expiring(self, last_id: str, now: float) -> bool:
        """Return whether a waiting task's expiry is overdue, as after an outage.

        Such a task cannot cover a later run.
        """
        return (last := self._store.get(last_id)) is not None and last.state == "waiting" and 0 < last.expires_at <= now

    def _has_ended(self, last_id: str) -> bool:
        """Return whether a schedule's last task is gone, or has ended and no node (its `holder`) still runs it."""
        return (last := self._store.get(last_id)) is None or (last.state in ENDED and not last.holder)
