"""When the death of a node is evidence against one of its tasks. Pure.

A task that kills its node does so in each run, and a spot machine ends at any time. So each run after a death begins
with a probation. A death in the probation is a strike, and a run that outlives its probation clears the strikes.
After three strikes a task is a suspect, and no other suspect shares its probation. Only then can it fail.
"""

from typing import Final

from fdn.services.tasks.messages import ISOLATED_FROM_CRASHES, TaskGrant
from fdn.services.tasks.records import TaskRecord
from fdn.services.tasks.settings import TaskSettings

__all__ = ("SUSPECT_FROM_STRIKES", "acquit", "count_death", "grant_of")

SUSPECT_FROM_STRIKES: Final = 3
_GROWTH: Final = 4.0
_GROWTHS_MAX: Final = 12


def grant_of(record: TaskRecord, settings: TaskSettings) -> TaskGrant:
    """Return the grant of a held task."""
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
    )
    if record.crashes:
        # A task that kills its node late passes each probation, until the probation has grown long enough.
        unexplained = record.crashes - record.strikes - settings.crashes_max
        grant.probation_s = settings.probation_s * _GROWTH ** min(max(0, unexplained), _GROWTHS_MAX)
    return grant


def count_death(record: TaskRecord, settings: TaskSettings, *, is_worker: bool) -> bool:
    """Count the death of a run's node or worker process, and return whether the task must fail."""
    record.crashes += 1
    if is_worker:  # the process ran nothing else
        record.worker_deaths += 1
    elif not record.is_settled:
        record.strikes += 1
    return max(record.strikes, record.worker_deaths) >= settings.crashes_max


def acquit(record: TaskRecord) -> None:
    """Forget all deaths."""
    record.crashes = record.strikes = record.worker_deaths = 0
