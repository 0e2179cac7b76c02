"""Detection of submission options that would have no effect, so that fdn can warn before it stores anything. Pure.

Options are lost if the submission's id is already stored, if it merges into another task under `unique=` or
`debounce=`, or if `ordered=` overrides its priority.

An option that a submission omits, or that has its declared value, never counts as lost. So a duplicate that is
submitted by name equals one submitted through the function, even after a rollout has changed the declaration.
"""

from collections.abc import Collection, Iterator
from typing import Any, Final

from fdn.migrations.tasks import reconstructed_options
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.decisions.unique_keys import DIGEST_CHARACTERS, UniqueKeys
from fdn.services.tasks.records import HEADER, NEVER, QueuePolicy, TaskRecord, stamp_of
from fdn.services.tasks.requests import NewTask
from fdn.warnings import WarningKind
from fdn.warnings.work import MERGE_IGNORES_OPTION, PRIORITY_IGNORED

__all__ = ("ignored_for_known_id", "ignored_for_new_ids", "submitted_options")

_SAME_START_S: Final = 1.0  # a submitter may compute a delay from a fixed time, or a time from a fixed delay


def submitted_options(task: NewTask) -> dict[str, Any]:
    """Return the options that a submission has given, by their names in `submit`."""
    if not (task.after_s or task.at or task.priority is not None or task.has_merge_or_expiry):
        return {}
    is_derived = task.unique is True or len(task.unique or "") == DIGEST_CHARACTERS  # from the arguments
    options = {
        "after": task.after_s or None,
        "at": task.at or None,
        "priority": task.priority,
        "unique": is_derived or task.unique or None,
        "debounce": task.debounce_s,
        "expires": task.expires_s or task.expires_at or None,
    }
    return {name: value for name, value in options.items() if value is not None}


def ignored_for_known_id(known: TaskRecord | NewTask, task: NewTask, policy: QueuePolicy, now: float) -> str:
    """Describe the options that a submission loses because `known` has the same id and arguments.

    Return an empty string for a true duplicate.
    """
    given = submitted_options(task)
    if isinstance(known, NewTask):
        first, submitted_at = submitted_options(known), now
    elif known.state == "cancelled" and not 0 < known.expires_at <= known.finished_at:
        return "a submission has the id of a cancelled task, so nothing runs"
    else:
        first = reconstructed_options(known, _due_at(known), given) if known.options is None else known.options
        submitted_at = known.submitted_at
    declared = {
        "priority": policy.priority,
        "unique": policy.unique is not None or "debounce" in given,
        "debounce": policy.debounce_s,
        "expires": policy.expires_s,
    }
    ignored = [f"{name}=" for name, it in declared.items() if given.get(name) not in (None, it, first.get(name))]
    after_s, at = first.get("after", 0.0), first.get("at", 0.0)
    moved_s = abs(_start_of(task, now) - max(now, submitted_at + after_s, at))
    if moved_s >= _SAME_START_S and max(abs(task.after_s - after_s), abs(task.at - at)) >= _SAME_START_S:
        ignored.append("start")
    for header, _ in sorted((task.headers or {}).items() - (known.headers or {}).items()):
        if HEADER + header == policy.per:
            ignored.append(f"header {header}")
    return f"a submission has a known id, so fdn ignores its new {' and '.join(ignored)}" if ignored else ""


def ignored_for_new_ids(
    store: TaskStore, unique: UniqueKeys, tasks: Collection[NewTask], now: float
) -> Iterator[tuple[WarningKind, str]]:
    """Yield the kind and the detail of each warning about submissions whose ids are new."""
    policy = store.row.policy
    has_priority = any(it.priority not in (None, policy.priority) for it in tasks)
    if has_priority and policy.is_ordered:
        yield PRIORITY_IGNORED, "ordered=True ignores the priority= of a submission"
    may_be_late = store.count("scheduled") or any(it.after_s or it.at for it in tasks)
    # by unique key: the start and the priority of the task into which the key's submissions merge
    waiting: dict[object, tuple[float, int]] = {}
    for given in tasks if may_be_late or has_priority else ():
        # a debounced merge moves the start
        is_debounced = given.debounce_s is not None or policy.debounce_s is not None
        if not (has_priority if is_debounced else given.unique or policy.unique is not None):
            continue
        task = unique.resolved_copy(given)
        own = _start_of(task, now), policy.priority if task.priority is None else task.priority
        if (target := unique.merge_target(task)) is not None and target.started_at:
            continue
        start_at, priority = waiting.setdefault(
            task.unique, own if target is None else (_due_at(target), target.priority)
        )
        if not is_debounced and own[0] + _SAME_START_S < start_at:
            yield MERGE_IGNORES_OPTION, "a submission merges under unique= into a task that starts later"
        elif own[1] > max(priority, policy.priority) and not policy.is_ordered:
            yield MERGE_IGNORES_OPTION, "a submission merges into a task with a lower priority="


def _start_of(task: NewTask, now: float) -> float:
    return max(now + task.after_s, task.at)


def _due_at(record: TaskRecord) -> float:
    """Return the earliest start of a task that has not begun, even while it waits for its unique key."""
    return record.due_at if record.stamp >= stamp_of(NEVER) else record.stamp / 1e6
