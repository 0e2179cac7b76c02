"""The warnings about tasks, workflows and actors."""

from typing import Final

from fdn.warnings.kinds import WarningKind

__all__ = (
    "ALARM_REPLACED",
    "AWAIT_DROPPED",
    "CANCELLED_STEP_RUNS",
    "CHANGE_AFTER_DELETE",
    "CHILD_LEFT_BEHIND",
    "CHILD_NAME_CONFLICT",
    "CHILD_SPAWNED_AGAIN",
    "DELAY_UNCONFIRMED",
    "DJANGO_IMPORT_FAILED",
    "DUE_RUN_DROPPED",
    "EXPIRED_TASK_RETRIED",
    "GENERATOR_COPIED",
    "GLOBAL_OUTDATED",
    "INNER_CALL_REPEATED",
    "KEYWORD_WITHHELD",
    "LATE_CHANGE_DROPPED",
    "LATE_CHANGE_IN_DOUBT",
    "LOCK_OVER_WAIT",
    "MAP_RUNS_OTHER_CODE",
    "MERGE_IGNORES_OPTION",
    "NAME_CHANGED",
    "PRIORITY_IGNORED",
    "SCHEDULE_STOPPED",
    "SHARED_LIMIT_DIFFERS",
    "SIGNAL_ID_REUSED",
    "SIGNAL_LOST_IN_RACE",
    "STEPS_CONFUSED",
    "STEP_IGNORES_LIMITS",
    "STEP_KEY_IN_DOUBT",
    "STEP_NOT_REPEATED",
    "STEP_REPLACED",
    "STEP_SKIPPED",
    "TASK_ID_REUSED",
    "TASK_MERGED_INTO_ITSELF",
    "TASK_OUTLIVES_CHILD",
    "TIMER_NAME_CONFLICT",
    "UNIQUE_KEY_CHANGED",
    "UNLOADING_IGNORED",
    "WORKFLOW_CONCURRENCY",
)

ALARM_REPLACED: Final = WarningKind(
    id="alarm_replaced",
    harm="An alarm without `name=` replaces a pending alarm of its method that has other arguments.",
    remedy="give each alarm its own name=, or pass one name= to replace the alarm",
    is_refused=True,
)
AWAIT_DROPPED: Final = WarningKind(
    id="await_dropped",
    harm="A workflow is unloaded while a branch awaits a lock, event or queue of a module or a library. "
    "That branch stops until another branch's wait ends.",
    remedy="move the await into a step",
)
CANCELLED_STEP_RUNS: Final = WarningKind(
    id="cancelled_step_runs",
    harm="A replay can run a cancelled step: the code has lost its time limit, or the history has 200 cancellations.",
    remedy="limit the step with its timeout=, and keep a former limit under flow.patched",
)
CHANGE_AFTER_DELETE: Final = WarningKind(
    id="change_after_delete",
    harm="An actor's method assigns a new state or sets an alarm after `me.delete()`. The deletion drops both.",
    remedy="to start afresh, assign the new state and cancel the alarms without me.delete()",
)
CHILD_SPAWNED_AGAIN: Final = WarningKind(
    id="child_spawned_again",
    harm="A node spawns a permanent child without `name=`, and an equal one from another process still runs. "
    "Each start of the node adds a copy.",
    remedy="pass name= to spawn, and stop the other trees with `fdn actor tree NAME --stop`",
)
DJANGO_IMPORT_FAILED: Final = WarningKind(
    id="django_import_failed",
    harm="A Django worker cannot import the views, a middleware or template tags. It lacks their receivers and tasks.",
    remedy="give the worker the packages and settings of the web process",
)
CHILD_LEFT_BEHIND: Final = WarningKind(
    id="child_left_behind",
    harm="A supervised child has moved to another node. Its services and event handlers go on at the former node.",
    remedy="end them in the child's `finally`, or start shared ones in a lifespan",
)
CHILD_NAME_CONFLICT: Final = WarningKind(
    id="child_name_conflict",
    harm="Nodes declare different functions under one child's name. A tree may run any of them with its arguments.",
    remedy='give each function its own name, as in @app.child("billing.consumer")',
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
GENERATOR_COPIED: Final = WarningKind(
    id="generator_copied",
    harm="A function in worker processes reads a random generator of its script or notebook. "
    "Each copy draws the same numbers.",
    remedy="create the generator inside the function, from a seed among its arguments",
)
GLOBAL_OUTDATED: Final = WarningKind(
    id="global_outdated",
    harm="A program assigns a global variable that worker processes have copied. They keep the former value.",
    remedy="pass the value as an argument, or assign it before the node starts",
)
INNER_CALL_REPEATED: Final = WarningKind(
    id="inner_call_repeated",
    harm="An actor's method may be running again after a lost call, and calls another actor without `id=`. "
    "That actor may change twice.",
    remedy="pass an id= that the method's arguments determine, or make the call in a task of me.submit",
)
LATE_CHANGE_DROPPED: Final = WarningKind(
    id="late_change_dropped",
    harm="A task or a thread that an actor's failed call has left running changes `state`. The change is not saved.",
    remedy="end a method's work before the method ends, as asyncio.TaskGroup does",
)
LOCK_OVER_WAIT: Final = WarningKind(
    id="lock_over_wait",
    harm="A workflow waits while its code holds a lock or a semaphore of the cluster. The hold does not last.",
    remedy="declare the workflow with concurrency= and per=, or take the lock inside one step",
)
KEYWORD_WITHHELD: Final = WarningKind(
    id="keyword_withheld",
    harm="`submit` takes `id=`, `after=`, `at=` or `priority=` as its option. The task's `**kwargs` does not get it.",
    remedy="pass the function's keywords as kwargs={...}, which may be empty",
)
MAP_RUNS_OTHER_CODE: Final = WarningKind(
    id="map_runs_other_code",
    harm="A map or an executor gets a function whose version no node has. Nodes with another version run the calls.",
    remedy="restart the nodes with the caller's code, or give map the function's name to accept any version",
)
MERGE_IGNORES_OPTION: Final = WarningKind(
    id="merge_ignores_option",
    harm="A submission merges into a task that starts later or has a lower priority. The task keeps those values.",
    remedy="cancel the stored task first, or move its start with debounce=0",
    is_refused=True,
)
NAME_CHANGED: Final = WarningKind(
    id="name_changed",
    harm="Stored work or an actor's caller has a name that the code lacks. "
    "A new parameter takes the value at its position. A new field starts from its default, and the value is lost.",
    remedy="keep the former name until such work has ended; a field may keep it as its alias",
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
    harm="A worker gives other values to a shared limit. They change no limit of a name that it may not serve.",
    remedy="give equal values to all names of the limit, or let the worker serve them all",
)
SIGNAL_ID_REUSED: Final = WarningKind(
    id="signal_id_reused",
    harm="A signal or an update has the `id=` of one with another name or value. The workflow never gets it.",
    remedy="give each signal and update its own id=",
    is_refused=True,
)
SIGNAL_LOST_IN_RACE: Final = WarningKind(
    id="signal_lost_in_race",
    harm="A branch receives a signal, and loses its race before it has finished a step. No later wait gets the signal.",
    remedy="race each flow.signal by itself, and act on its value after the race",
)
STEP_IGNORES_LIMITS: Final = WarningKind(
    id="step_ignores_limits",
    harm="`flow.step` calls a task's function. The task's `concurrency`, `rate`, `key_rate` and `unique` do not apply.",
    remedy="run the task with flow.child, or pass a function without @app.task",
)
STEP_KEY_IN_DOUBT: Final = WarningKind(
    id="step_key_in_doubt",
    harm="Changed code resumes at two functions with one name and equal arguments. One may get the other's stable key.",
    remedy="give one of the two steps a name=",
)
STEP_NOT_REPEATED: Final = WarningKind(
    id="step_not_repeated",
    harm="A retry keeps the outcome of a later call: a child, a signal, a step whose undo has not run, "
    "or a step in an `except` or `finally` block. That outcome may be stale.",
    remedy="check that call's effect; retry with step= to repeat later calls, after a cancellation if they have undos",
)
STEP_REPLACED: Final = WarningKind(
    id="step_replaced",
    harm="Changed code runs a new step or child in place of a finished one. After a renaming, the effect repeats.",
    remedy="pass the old name as name=, or select the new step with flow.patched",
)
STEP_SKIPPED: Final = WarningKind(
    id="step_skipped",
    harm="A workflow ends without a step that its code calls: "
    "in `finally` after a cancellation, or in an unawaited task.",
    remedy="clean up with undo=, and await each step before the workflow returns",
)
STEPS_CONFUSED: Final = WarningKind(
    id="steps_confused",
    harm="Steps differ only in the values inside a lambda or a partial, and a replay calls them in another order. "
    "One step gets another's result without running, and the other may run twice.",
    remedy="check this workflow's effects, and pass the values as arguments, as in flow.step(load, table)",
)
TASK_ID_REUSED: Final = WarningKind(
    id="task_id_reused",
    harm="A submission has the `id=` of a cancelled task, or of a task with other options. It stores nothing.",
    remedy="use a new id=, or repeat the first options; retry() runs a cancelled or scheduled task now",
    is_refused=True,
)
TASK_MERGED_INTO_ITSELF: Final = WarningKind(
    id="task_merged_into_itself",
    harm="A running task submits other arguments or a later start under its own unique key. No further run follows.",
    remedy="pass debounce=0, which stores a task that starts after the running one",
)
TASK_OUTLIVES_CHILD: Final = WarningKind(
    id="task_outlives_child",
    harm="A supervised child has created an asyncio task that outlives its run. The task goes on beside the next run.",
    remedy="create the task in an asyncio.TaskGroup, or open a shared pool in a lifespan",
)
TIMER_NAME_CONFLICT: Final = WarningKind(
    id="timer_name_conflict",
    harm="Nodes declare different singleton timers under one function name. Only the timer of one node runs.",
    remedy="rename one of the functions",
)
UNIQUE_KEY_CHANGED: Final = WarningKind(
    id="unique_key_changed",
    harm="A rollout changes the parameters of a unique key. A new task can then run beside an unfinished equal one.",
    remedy="name the key's parameters in unique=, and change them only while no task is unfinished",
)
UNLOADING_IGNORED: Final = WarningKind(
    id="unloading_ignored",
    harm="A workflow's loop catches the cancellation that unloads it. The clean-up around that loop may not run.",
    remedy="write `except Exception:`, or raise CancelledError again",
)
WORKFLOW_CONCURRENCY: Final = WarningKind(
    id="workflow_concurrency",
    harm="More workflows are under way than `concurrency=` admits, because a wait frees a share that has no `per=`.",
    remedy="add per= with a parameter that is equal in all calls, or limit only the running code with slots=",
)
DELAY_UNCONFIRMED: Final = WarningKind(
    id="delay_unconfirmed",
    harm="On a node's loop, outside tasks and steps, `delay` returns before the commit. A crash loses the task.",
    remedy="await node.submit; in an actor, use me.submit",
)
LATE_CHANGE_IN_DOUBT: Final = WarningKind(
    id="late_change_in_doubt",
    harm="After an actor's failed call, a thread without a context uses `state`. A later call saves its changes.",
    remedy="start threads with asyncio.to_thread",
)
