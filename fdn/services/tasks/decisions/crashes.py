"""Detection of poison tasks: tasks that crash the node or worker process that runs them. Pure.

A node's death alone proves nothing, because a spot machine may end at any time. But a poison task kills its node in
every run. So each run after a crash begins with a *probation* period. A node's death during the probation is a
*strike*. A run that outlives its probation is *settled*, which clears the strikes.

After three strikes the task is a *suspect*: its node runs no other suspect during its probation, so that a crash has
one cause. The task fails at `tasks.crashes_max` strikes, or at that many deaths of its worker process.
"""

from typing import Final

from fdn.services.tasks.messages import ISOLATED_FROM_CRASHES, TaskGrant
from fdn.services.tasks.records import TaskRecord, WorkflowRow
from fdn.services.tasks.settings import TaskSettings

__all__ = ("SUSPECT_FROM_STRIKES", "count_crash", "grant_of", "reset_crashes")

SUSPECT_FROM_STRIKES: Final = 3
_PROBATION_GROWTH: Final = 4.0
_GROWTHS_MAX: Final = 12


def grant_of(record: TaskRecord, settings: TaskSettings, head: WorkflowRow | None = None) -> TaskGrant:
    """Build the grant that assigns a task to its holder, with the run's probation and isolation."""
    grant = TaskGrant(
        id=record.id,
        token=record.stamp,
        packed=record.packed,
        file=record.file,
        trace=record.trace,
        runs=record.runs,
        errors=record.errors,
        crashes=ISOLATED_FROM_CRASHES if record.strikes >= SUSPECT_FROM_STRIKES else 0,
        headers=record.headers,
        priority=record.priority,
        submitted_at=record.submitted_at,
        start_at=record.start_at,
        is_constrained=record.is_constrained,
        is_unvalidated=record.is_unvalidated and not (record.is_checked or record.errors or record.crashes),
        is_input=record.is_input,
        parameters=record.parameters,
        has_history=head is not None and head.steps > 0,
        is_exclusive=bool(record.unique or record.schedule),
    )
    if record.crashes:
        # A task may kill its node only after the probation. So lengthen the probation until it covers the crash.
        unexplained = record.crashes - record.strikes - settings.crashes_max
        grant.probation_s = settings.probation_s * _PROBATION_GROWTH ** min(max(0, unexplained), _GROWTHS_MAX)
    return grant


def count_crash(record: TaskRecord, settings: TaskSettings, *, is_worker: bool) -> bool:
    """Count the death of a run's node or worker process, and return whether the task must fail."""
    record.crashes += 1
    if is_worker:  # the process ran no other task, so this task is the cause
        record.worker_deaths += 1
    elif not record.is_settled:
        record.strikes += 1
    return max(record.strikes, record.worker_deaths) >= settings.crashes_max


def reset_crashes(record: TaskRecord) -> None:
    """Reset a task's counts of crashes, strikes and worker deaths."""
    record.crashes = record.strikes = record.worker_deaths = 0
