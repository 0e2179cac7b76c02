"""A weak registry of this process's live `TaskContext`s, which maps a context's id to its stored task.

Tasks and steps often use `TaskContext.id` in the idempotency key of an actor call. The actor API calls `task_of` to
find the task behind such a key. So the actor can remember the key for as long as that task may run again.
"""

import re
import weakref
from typing import Any

from fdn.services.tasks.context import TaskContext

__all__ = ("register_context", "task_of")


class _ContextEntry:
    """A registry entry.

    Its context keeps it alive, and it registers itself again when unpickled in a worker process.
    """

    def __init__(self, key: str, task: tuple[str, str]) -> None:
        self.key, self.task = key, task
        _marks[key] = self

    def __reduce__(self) -> tuple[Any, ...]:
        return _ContextEntry, (self.key, self.task)


_marks = weakref.WeakValueDictionary[str, _ContextEntry]()


def register_context(context: TaskContext, name: str, task_id: str) -> TaskContext:
    """Register a context as a run or a step of the stored task `name` with `task_id`, and return the context."""
    vars(context)["_mark"] = _ContextEntry(context.id, (name, task_id))
    return context


def task_of(key: str) -> tuple[str, str] | None:
    """Return the name and id of the stored task whose live context's id occurs in an idempotency key, or None."""
    if _marks:
        for part in (key, *re.findall(r"[0-9a-f]{24,}", key), *re.split(r"[:/ ]", key)):
            if (mark := _marks.get(part)) is not None:
                return mark.task
    return None
