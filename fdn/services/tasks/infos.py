"""The public, read-only descriptions of tasks: their states, progress, steps, schedules and counts."""

from typing import Any, Final, Literal, TypeAlias, get_args

import msgspec

__all__ = (
    "ENDED",
    "STATES",
    "GroupProgress",
    "StepInfo",
    "TaskCounts",
    "TaskInfo",
    "TaskProgress",
    "TaskSchedule",
    "TaskState",
)

TaskState: TypeAlias = Literal["scheduled", "waiting", "running", "succeeded", "failed", "cancelled"]
STATES: Final[tuple[TaskState, ...]] = get_args(TaskState)
ENDED: Final[tuple[TaskState, ...]] = ("succeeded", "failed", "cancelled")


class TaskSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule that `tasks.schedule` has stored.

    Attributes:
        id: The schedule's id.
        name: The name of its task.
        schedule: The cron expression or period.
        args: The positional arguments as plain values.
        kwargs: The keyword arguments as plain values.
        next_run_at: When the schedule is due, in seconds since 1970. It lies in the past while a run holds it up.
        last_id: The id of the schedule's last task, or empty.
    """

    id: str
    name: str
    schedule: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    next_run_at: float = 0.0
    last_id: str = ""

    # `_columns` selects the fields that `fdn.values.tables` shows.
    _columns = ("id", "name", "schedule", "args", "kwargs")


class GroupProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The stored tasks of a group.

    Attributes:
        total: All stored tasks.
        done: Tasks that have succeeded, failed or been cancelled.
        scheduled: Tasks that are delayed, or pause before a retry.
        waiting: Tasks that are ready to start.
        running: Tasks that a node runs.
        succeeded: Tasks with a result.
        failed: Tasks that have failed for good.
        cancelled: Tasks that were cancelled, or have expired.
        missing: Further members that are not stored: they have passed `keep`, were merged, or were not submitted.
    """

    total: int = 0
    done: int = 0
    scheduled: int = 0
    waiting: int = 0
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    missing: int = 0


class TaskProgress(msgspec.Struct, frozen=True):
    """The progress that a running task has reported.

    Attributes:
        done: The finished amount of work.
        total: The whole amount, or None.
        message: A description of the current work.
    """

    done: float = 0.0
    total: float | None = None
    message: str = ""


class TaskInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one task. Times are seconds since 1970, and 0 before the event.

    Attributes:
        id: The task's id.
        name: The name of the task's function.
        state: `scheduled` (delayed, or pausing before a retry), `waiting`, `running`, `succeeded`, `failed` or
            `cancelled`.
        priority: A higher priority starts first.
        attempts: The number of runs that have ended with a result or an error, plus the current run.
        crashes: The number of runs whose node or worker process died.
        node: The name of the node that runs the task, or ran it last.
        submitted_at: When the task was stored.
        start_at: The earliest start that the submitter gave as `at`.
        scheduled_at: When a scheduled task entered that state.
        due_at: When a scheduled task becomes ready.
        started_at: When the last run began.
        finished_at: When the task ended.
        progress: The last reported progress, or None.
        error: The type and message of the last error, or empty.
        traceback: The traceback of the last error. A list leaves it empty.
        args: The positional arguments as plain values, with None for a large one. A list leaves it empty.
        kwargs: The keyword arguments, in the form of `args`.
        result: The result as a plain value; None in a list, and for a result above 16 KiB.
        arguments_bytes: The size of the arguments' MessagePack.
        result_bytes: The size of the result's MessagePack.
        trace_id: The trace that the task's runs belong to, or empty.
        labels: The labels that a workflow has set with `flow.label`.
        waits_for: What a `scheduled` workflow waits for, such as `signal picked_up`; at most five entries.
        unread: The number of stored messages that a workflow has not read, by words such as `signal picked_up`.
            A list leaves it empty.
        warnings: The first eight warnings about a workflow's code. A list leaves it empty.
        expires_at: The time from which no run begins; 0 for none.
    """

    id: str
    name: str
    state: TaskState
    priority: int = 0
    attempts: int = 0
    crashes: int = 0
    node: str = ""
    submitted_at: float = 0.0
    start_at: float = 0.0
    scheduled_at: float = 0.0
    due_at: float = 0.0
    started_at: float = 0.0
    finished_at: float = 0.0
    progress: TaskProgress | None = None
    error: str = ""
    traceback: str = ""
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    result: Any = None
    arguments_bytes: int = 0
    result_bytes: int = 0
    trace_id: str = ""
    labels: dict[str, str] = {}
    waits_for: list[str] = []
    unread: dict[str, int] = {}
    warnings: list[str] = []
    expires_at: float = 0.0

    _columns = ("id", "name", "state", "attempts", "node", "error")

    @property
    def is_finished(self) -> bool:
        """Whether the task has succeeded, failed or been cancelled."""
        return self.state in ENDED


class StepInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of a workflow's history. Times are seconds since 1970, and 0 before the event.

    Attributes:
        name: The name of the step, the signal or the child's task.
        kind: `step`, `undo`, `sleep`, `signal`, `update`, `child` or `race`.
        state: `waiting`, `succeeded` or `failed`. A step appears when its first attempt has ended.
        attempts: The number of calls of a step's function that have ended.
        started_at: When the step or the wait began.
        finished_at: When the step or the wait ended.
        due_at: When a sleep, a signal's timeout or the pause before a retry ends.
        error: The type and message of the last error, or empty.
        child_id: The id of a child's task, or empty.
        key: The stable key that a step or an undo gets as `TaskContext.id`, or empty.
        arguments: The arguments as plain values, by parameter. A text with its size stands for a large argument.
        result: The result or the signal's value as a plain value. None above 16 KiB, and past 2 MiB in one history.
        result_bytes: The size of the result's MessagePack.
    """

    name: str
    kind: str
    state: str
    attempts: int = 0
    started_at: float = 0.0
    finished_at: float = 0.0
    due_at: float = 0.0
    error: str = ""
    child_id: str = ""
    key: str = ""
    arguments: dict[str, Any] = {}
    result: Any = None
    result_bytes: int = 0


class TaskCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The counts, nodes and options of one task name.

    Attributes:
        name: The name of the tasks' function.
        scheduled: Tasks that are delayed, or wait for a retry.
        waiting: Tasks that are ready to start.
        running: Tasks that a node runs.
        succeeded: Stored tasks with a result.
        failed: Stored tasks that have failed for good.
        cancelled: Stored tasks that were cancelled.
        totals: Events since the name's first use: `submitted`, `succeeded`, `failed`, `cancelled`, `retried`,
            `crashed`, `expired`, and `merged` for a submission that has merged into an unfinished task. `skipped`
            counts the due runs of schedules that got no task of their own, for `cron` up to 1,000 per outage.
        oldest_waiting_s: The time for which the oldest waiting task has been ready.
        nodes: The names of the nodes that can run the tasks.
        slots: The number of tasks that those nodes can run at once.
        concurrency: The cluster-wide limit of running tasks; 0 for none.
        per: The parameter for whose values `concurrency` holds, or empty.
        rate: The cluster-wide limit of starts, such as `50/s`, or empty.
        keep_s: The time for which a finished task is kept.
        schedule: The cron expression or period, or empty.
        next_run_at: When the schedule is due next, in seconds since 1970; 0 without a schedule.
        paused_at: When the name was paused, in seconds since 1970; 0 while it is not.
        schedules: The number of schedules that `tasks.schedule` has stored.
        options: The further declared options, such as `ordered` and `key_rate=5/s`.
        texts: The position of each parameter that takes only text, by name; -1 for a keyword-only parameter.
        takes: The function's parameters, such as `user`, `*args`, or `size=` with a default; None if they are unknown.
        queue_of: For a queue of a Django task, the name under which `pause`, `cancel_all` and the like apply to all its
            queues; otherwise empty.
    """

    name: str
    scheduled: int = 0
    waiting: int = 0
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    totals: dict[str, int] = {}
    oldest_waiting_s: float = 0.0
    nodes: list[str] = []
    slots: int = 0
    concurrency: int = 0
    per: str = ""
    rate: str = ""
    keep_s: float = 0.0
    schedule: str = ""
    next_run_at: float = 0.0
    paused_at: float = 0.0
    schedules: int = 0
    options: list[str] = []
    texts: dict[str, int] = {}
    takes: list[str] | None = None
    queue_of: str = ""

    _columns = ("name", *STATES, "nodes")
