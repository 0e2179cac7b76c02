"""The ids of merged submissions, which lead to the tasks that they have merged into. Pure.

A submitter may hand an id out before the leader has seen it, as a database's transaction does. That id must still find
its work after a merge. It lasts as long as the task does.
"""

import math
from typing import Any, Final

import msgspec

from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.decisions.time_index import TimeIndex
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.records import SEPARATOR, TaskRecord

__all__ = ("MergedIds", "merged_key")

_REVIEW_S_MIN: Final = 60.0
_OWN_FIELDS: Final = ("submitted_at", "first_arguments", "options", "request", "submitter")


class _Link(msgspec.Struct, array_like=True):
    """The id of a merged submission's task. `submitted_at` tells that task from a later one with its id.

    `own` has the fields of a `TaskRecord` that describe the submission itself, and so identify its repetition.
    """

    id: str
    submitted_at: float
    own: dict[str, Any] = {}


_decode: Final = msgspec.msgpack.Decoder(_Link).decode


def merged_key(task_id: str, name: str) -> str:
    """Return the key of a merged id's row. The id comes first, so that it can be found without its name."""
    return f"merged/{task_id}{SEPARATOR}{name}"


class MergedIds:
    """The merged ids of one task name.

    Attributes:
        reviews: For each id, when `review` checks whether its task is still stored.
    """

    def __init__(self, store: TaskStore, rows: PendingRows) -> None:
        self._store = store
        self._rows = rows
        self.reviews = TimeIndex(rows, f"merged-review/{store.name}{SEPARATOR}")

    def add(self, own: TaskRecord, target: TaskRecord, now: float) -> None:
        """Let an id lead to the task into which its submission has merged. `own` is the record that it would have."""
        key = merged_key(own.id, self._store.name)
        if self._rows.get(key) is None:
            self._plan_review(own.id, now)
        fields = {name: getattr(own, name) for name in _OWN_FIELDS}
        self._rows.put(key, msgspec.msgpack.encode(_Link(target.id, target.submitted_at, fields)))

    def known(self, task_id: str) -> TaskRecord | None:
        """Return a copy of a merged id's task, with the options and the first arguments of that id's submission."""
        if self.reviews.earliest == math.inf or (target := self._target(task_id)) is None:
            return None
        link = _decode(self._rows.get(merged_key(task_id, self._store.name)) or b"")
        return msgspec.structs.replace(target, **link.own)

    def resolve(self, task_id: str) -> str:
        """Return the id of the task that stands for an id. A task that has the id itself comes first."""
        if self.reviews.earliest == math.inf or (target := self._target(task_id)) is None:
            return task_id
        return target.id if self._store.get(task_id) is None else task_id

    def review(self, until: float, limit: int) -> int:
        """Delete the ids that are due and whose tasks are gone. Return the number of due ids."""
        for at, task_id in (due := self.reviews.due(until, limit)):
            self.reviews.mark(at, task_id, False)
            if self._target(task_id) is None:
                self._rows.put(merged_key(task_id, self._store.name), None)
            else:
                self._plan_review(task_id, until)
        return len(due)

    def _plan_review(self, task_id: str, now: float) -> None:
        self.reviews.mark(now + max(self._store.row.policy.keep_s, _REVIEW_S_MIN), task_id, True)

    def _target(self, task_id: str) -> TaskRecord | None:
        if (stored := self._rows.get(merged_key(task_id, self._store.name))) is None:
            return None
        link = _decode(stored)
        target = self._store.get(link.id)
        return target if target is not None and target.submitted_at == link.submitted_at else None
