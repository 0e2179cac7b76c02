"""Parameter names for the positional arguments of a submitter that lacks the function. Pure.

Such a submission means the function that the nodes declare at that time. See `fdn.values.stored_arguments`.
"""

from collections.abc import Iterable
from typing import Final

from fdn.services.tasks.arguments import split_arguments
from fdn.services.tasks.decisions.periodic_scheduler import PeriodicScheduler
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.messages import PullTasks
from fdn.services.tasks.records import QueuePolicy, TaskRecord
from fdn.services.tasks.requests import NewSchedule, NewTask
from fdn.values.stored_arguments import fits_parameters

__all__ = ("name_arguments", "name_early_work", "withheld_option")

_EARLY_MAX: Final = 256  # of each kind of work, so that the leader stays responsive


def name_arguments(
    work: Iterable[NewTask | NewSchedule | TaskRecord], policy: QueuePolicy, pulls: Iterable[PullTasks] = ()
) -> None:
    """Give the declared names to the submissions without a function, unless the running nodes declare several."""
    nameless = [it for it in work if not (it.is_checked or it.parameters)]
    if not nameless or any(it.policy.parameters != policy.parameters for it in pulls):
        return
    for each in nameless:
        try:
            args, kwargs = split_arguments(each.packed)
        except ValueError, RecursionError:  # the run reports unreadable arguments
            continue
        # Arguments that do not fit are meant for another release of the function.
        if (args or kwargs) and (policy.takes is None or fits_parameters(policy.takes, len(args), kwargs)):
            each.parameters = policy.parameter_list


def withheld_option(task: NewTask, policy: QueuePolicy) -> str:
    """Return one of a submission's `loose_options` that the declared function would take as a keyword, or empty."""
    takes = {it.removesuffix("=") for it in policy.takes or policy.parameters}
    if any(it.startswith("**") for it in takes):
        return task.loose_options[0]
    try:
        args, _ = split_arguments(task.packed)
    except ValueError, RecursionError:  # the run reports unreadable arguments
        return ""
    return next((it for it in task.loose_options if it in takes and it not in policy.parameters[: len(args)]), "")


def name_early_work(store: TaskStore, scheduler: PeriodicScheduler, now: float) -> None:
    """Give the names of a task's first declaration to the work that was submitted before it."""
    records = [*store.oldest("scheduled", _EARLY_MAX), *store.oldest("waiting", _EARLY_MAX)]
    records = [it for it in records if not it.parameters]
    schedules = [it.given for it in scheduler.page("", _EARLY_MAX) if not it.given.parameters]
    name_arguments((*records, *schedules), store.row.policy)
    for record in records:
        record.builds = store.row.builds
        store.touch(record)
    for schedule in schedules:
        if schedule.parameters:
            scheduler.put(schedule, now)
