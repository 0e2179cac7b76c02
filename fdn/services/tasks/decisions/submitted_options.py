"""The options that a submission has given, and their comparison with those of the task that has its id. Pure.

An option that a submission omits, or that has its declared value, never differs. So a duplicate that is
submitted by name equals one submitted through the function, even after a rollout has changed the declaration.

A repetition may compute `at=` and `expires=` from the clock again. So a value that has moved by the time since the
first submission does not differ either.
"""

from typing import Any, Final

from fdn.migrations.tasks import reconstructed_options
from fdn.services.tasks.decisions.unique_keys import DIGEST_CHARACTERS
from fdn.services.tasks.records import HEADER, QueuePolicy, TaskRecord
from fdn.services.tasks.requests import NewTask

__all__ = ("differing_options", "submitted_options")

_SAME_START_S: Final = 1.0  # a submitter may compute a delay from a fixed time, or a time from a fixed delay
_TRANSIT_S: Final = 5.0  # by which the ways of two submissions to the leader may differ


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


def differing_options(known: TaskRecord | NewTask, task: NewTask, policy: QueuePolicy, now: float) -> list[str]:
    """Return the options that a submission would lose, because `known` has its id."""
    given = submitted_options(task)
    if isinstance(known, NewTask):
        first, submitted_at = submitted_options(known), now
    else:
        first = reconstructed_options(known, known.ready_at, given) if known.options is None else known.options
        submitted_at = known.submitted_at
    declared = {
        "priority": policy.priority,
        "unique": policy.unique is not None or "debounce" in given,
        "debounce": policy.debounce_s,
        "expires": policy.expires_s,
    }

    def follows_clock(moved_s: float) -> bool:
        return moved_s >= 0 and abs(moved_s - (now - submitted_at)) < _TRANSIT_S

    if "expires" in first and "expires" in given and follows_clock(abs(given["expires"] - first["expires"])):
        del given["expires"]
    lost = [f"{name}=" for name, it in declared.items() if given.get(name) not in (None, it, first.get(name))]
    after_s, at = first.get("after", 0.0), first.get("at", 0.0)
    moved_s = abs(max(now + task.after_s, task.at) - max(now, submitted_at + after_s, at))
    shift_s = 0.0 if at and follows_clock(task.at - at) else abs(task.at - at)
    is_changed = max(abs(task.after_s - after_s), shift_s) >= _SAME_START_S
    if is_changed and moved_s >= _SAME_START_S:
        lost.append("start")
    for header, _ in sorted((task.headers or {}).items() - (known.headers or {}).items()):
        if HEADER + header == policy.per:
            lost.append(f"header {header}")
    return lost
