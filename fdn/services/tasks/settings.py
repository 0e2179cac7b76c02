"""The `tasks` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("TaskSettings",)

_MIB = 1024 * 1024


@dataclass(frozen=True)
class TaskSettings:
    """`tasks`: the limits of stored tasks. Give every node the same values, because any node may lead a partition."""

    KEY = "tasks"

    # Whether this node runs the tasks that its apps declare. A node that only submits tasks sets it to false.
    runs: bool = True
    # Number of `async def` tasks of one name that this node runs at once, unless the task sets `slots`.
    slots: int = within(128, 1, 10_000)
    # Number of `def` tasks of one name that this node runs at once, unless the task sets `threads` or `processes`.
    threads: int = within(16, 1, 1000)
    # Number of tasks and workflow steps of all names that this node runs at once; 0 sets no limit.
    concurrency: int = within(0, 0, 100_000)
    # Number of tasks of one name that may lend their default slots while they wait for other tasks.
    lent_max: int = within(2000, 0, 100_000)
    # Number of unfinished tasks of one name above which submissions are refused.
    unfinished_max: int = within(10_000_000, 1, 10**12)
    # Size of one task's arguments, and of its result.
    value_bytes_max: int = within(128 * _MIB, 1024, 2048 * _MIB)
    # Number of task names in one of the eight partitions above which a new name is refused.
    names_max: int = within(1000, 1, 100_000)
    # Number of schedules that `tasks.schedule` stores for one name.
    schedules_max: int = within(100_000, 1, 10**8)
    # Number of crashes at which a task fails: deaths of its worker process, or consecutive node deaths during
    # probation.
    crashes_max: int = within(4, 1, 1000)
    # Probation: time after a crashed task starts again in which the death of its node counts against the task.
    probation_s: Seconds = duration(2.0, 0.1, 3600.0)
    # Number of steps in a workflow's history at which the workflow is parked, and number of its unread signals.
    steps_max: int = within(10_000, 1, 50_000)
    # Size of the results in a workflow's history above which the workflow is parked.
    history_bytes_max: int = within(16 * _MIB, 1024, 1024 * _MIB)
    # Estimated memory of the waiting workflows that this node keeps loaded; 0 unloads a workflow at each wait.
    cache_bytes_max: int = within(64 * _MIB, 0, 65_536 * _MIB)
    # Longest time for which a waiting workflow stays loaded. A workflow with a short history is unloaded sooner.
    cache_idle_s: Seconds = duration(120.0, 0.01, 86_400.0)
    # Time for which the ids of signals and updates outlive `flow.restart`.
    signal_ids_keep_s: Seconds = duration(7 * 86_400.0, 1.0, 3650 * 86_400.0)
    # Waiting time of a name's oldest ready task above which the backlog is a problem.
    backlog_s: Seconds = duration(300.0, 1.0, 30 * 86_400.0)
    # Age above which a run is a problem until a run of its name has succeeded. Then ten times the usual run time
    # applies.
    long_run_s: Seconds = duration(900.0, 1.0, 30 * 86_400.0)
    # Time for which a failed task is a problem, unless it is retried.
    failure_window_s: Seconds = duration(3600.0, 1.0, 30 * 86_400.0)
