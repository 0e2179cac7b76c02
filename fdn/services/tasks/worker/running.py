"""The stored task behind each `TaskContext` that this process has given out, so that an actor can keep its id."""

import re
import weakref
from typing import Any

from fdn.services.tasks.context import TaskContext

__all__ = ("mark_running", "task_of")


class _RunningMark:
    """Lives as long as its context, and follows it into a worker process."""

    def __init__(self, key: str, task: tuple[str, str]) -> None:
        self.key, self.task = key, task
        _marks[key] = self

    def __reduce__(self) -> tuple[Any, ...]:
        return _RunningMark, (self.key, self.task)


_marks = weakref.WeakValueDictionary[str, _RunningMark]()


def mark_running(context: TaskContext, name: str, task_id: str) -> TaskContext:
    """Note that a context belongs to a run or a step of the stored task `name` with `task_id`. Returns the context."""
    vars(context)["_mark"] = _RunningMark(context.id, (name, task_id))
    return context


def task_of(key: str) -> tuple[str, str] | None:
    """Return the name and id of the stored task whose running context has lent its id to an idempotency key."""
    if _marks:
        for part in (key, *re.findall(r"[0-9a-f]{24,}", key), *re.split(r"[:/ ]", key)):
            if (mark := _marks.get(part)) is not None:
                return mark.task
    return None
