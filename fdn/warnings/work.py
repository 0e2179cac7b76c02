"""The warnings about tasks, workflows and actors."""

from typing import Final

from fdn.warnings.kinds import WarningKind

__all__ = (
    "ALARM_REPLACED",
    "DUE_RUN_DROPPED",
    "EXPIRED_TASK_RETRIED",
    "MERGE_IGNORES_OPTION",
    "PRIORITY_IGNORED",
    "SCHEDULE_STOPPED",
    "SHARED_LIMIT_DIFFERS",
    "SIGNAL_ID_REUSED",
    "STEP_IGNORES_LIMITS",
    "TASK_ID_REUSED",
    "UNIQUE_KEY_CHANGED",
    "WORKFLOW_CONCURRENCY",
)

ALARM_REPLACED: Final = WarningKind(
    id="alarm_replaced",
    harm="An alarm without `name=` replaces a pending alarm of its method that has other arguments.",
    remedy="give each alarm its own name=, or pass one name= to replace the alarm",
    is_refused=True,
)
DUE_RUN_DROPPED: Final = WarningKind(
    id="due_run_dropped",
    harm="The times of a schedule or a singleton timer change while a run is overdue. That run is not made up.",
    remedy="start the run by hand if it is needed",
)
EXPIRED_TASK_RETRIED: Final = WarningKind(
    id="expired_task_retried",
    harm="A retry makes a failed or cancelled task ready after its `expires=` has passed. The task runs.",
    remedy="submit a new task to run stale work, and keep such work out of retry_all with since=",
)
MERGE_IGNORES_OPTION: Final = WarningKind(
    id="merge_ignores_option",
    harm="A submission merges into a task that starts later or has a lower priority. The task keeps those values.",
    remedy="cancel the stored task first, or move its start with debounce=0",
    is_refused=True,
)
PRIORITY_IGNORED: Final = WarningKind(
    id="priority_ignored",
    harm="A submission has its own `priority=`, and the task has `ordered=True`. The priority does not count.",
    remedy="omit priority=, or replace ordered=True with concurrency=1",
    is_refused=True,
)
SCHEDULE_STOPPED: Final = WarningKind(
    id="schedule_stopped",
    harm="Only some nodes of a task declare its schedule, and the youngest running node does not. The schedule stops.",
    remedy="declare every= or cron= on each node of the task, or store the schedule with tasks.schedule",
)
SHARED_LIMIT_DIFFERS: Final = WarningKind(
    id="shared_limit_differs",
    harm="A worker gives other values to a shared limit. They change no limit of a name that its key may not serve.",
    remedy="give equal values to all names of the limit, or let the key serve them all",
)
SIGNAL_ID_REUSED: Final = WarningKind(
    id="signal_id_reused",
    harm="A signal or an update has the `id=` of one with another name or value. The workflow never gets it.",
    remedy="give each signal and update its own id=",
    is_refused=True,
)
STEP_IGNORES_LIMITS: Final = WarningKind(
    id="step_ignores_limits",
    harm="`flow.step` calls a task's function. The task's `concurrency`, `rate`, `key_rate` and `unique` do not apply.",
    remedy="run the task with flow.child, or pass a function without @app.task",
)
TASK_ID_REUSED: Final = WarningKind(
    id="task_id_reused",
    harm="A submission has the `id=` of a cancelled task, or of a task with other options. It stores nothing.",
    remedy="use a new id=, or repeat the first options; retry() runs a cancelled or scheduled task now",
    is_refused=True,
)
UNIQUE_KEY_CHANGED: Final = WarningKind(
    id="unique_key_changed",
    harm="A rollout changes the parameters of a unique key. A new task can then run beside an unfinished equal one.",
    remedy="name the key's parameters in unique=, and change them only while no task is unfinished",
)
WORKFLOW_CONCURRENCY: Final = WarningKind(
    id="workflow_concurrency",
    harm="More workflows are under way than `concurrency=` admits, because a wait frees a share that has no `per=`.",
    remedy="add per= with a parameter that is equal in all calls, or limit only the running code with slots=",
)
