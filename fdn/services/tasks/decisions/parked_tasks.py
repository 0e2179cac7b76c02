"""Routing of parked tasks to nodes whose code may fit them. Pure.

During a rollout, nodes run different builds. A task's arguments, or a workflow's history, may not match the code of the
node that gets it. After such a *mismatch* the task can be *parked* instead of failed: it stays `scheduled` without a
due time. The leader then offers it to each running node that has not tried it.

A *boot* identifies one incarnation of a node, by its name and start time. A restarted node may have new code, so it
counts as untried.

For the router, a mismatched task is in one of three states:

- On offer, in `_offered` and `_tried`: a running node has yet to try it.
- Taken, only in `_tried`: `take` has handed it out. A further mismatch calls `park`, and progress calls `forget`.
- Only on disk: no running node was left to try it. A sweep offers it again when a new node starts.

The tasks on disk share one set of boots, `_tried_on_disk`, which is the intersection of their own sets. So a sweep may
offer a task to a node that has already tried it.
"""

import dataclasses
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.errors import Error, from_wire, to_wire
from fdn.services.tasks.messages import PullTasks

if TYPE_CHECKING:
    from fdn.services.tasks.decisions.task_store import TaskStore

__all__ = ("ParkedTaskRouter", "has_unfit_arguments", "hint_of", "is_mismatch_error", "parked_error")

# The key in `Error.facts` that marks a mismatch. It is stored with the task, so it must not change.
_MISMATCH_FACT: Final = "misfit"
_Boot = tuple[str, float]  # a node's name and start time
_Boots = frozenset[_Boot]
# The parked tasks that a sweep reads in one step.
_PAGE: Final = 256


def parked_error(reason: str, hint: str, *, is_mismatch: bool, **facts: bool) -> bytes:
    """Return the encoded error that a parked task stores. `is_mismatch` marks a task that other code may fit."""
    error = Error(f"parked: {reason}", hint=hint, **facts)
    if is_mismatch:
        error.facts[_MISMATCH_FACT] = True
    return msgspec.msgpack.encode(to_wire(error))


def hint_of(error: bytes) -> str:
    """Return the remedy that a parked task's stored error names."""
    return from_wire(msgspec.msgpack.decode(error)).hint if error else ""


def is_mismatch_error(error: bytes) -> bool:
    """Return whether a stored error has parked its task for a mismatch, which other code may resolve."""
    return bool(error) and _MISMATCH_FACT in from_wire(msgspec.msgpack.decode(error)).facts


def has_unfit_arguments(error: bytes) -> bool:
    """Return whether a stored error has parked a plain task, whose arguments did not fit the function."""
    return bool(error) and "arguments" in from_wire(msgspec.msgpack.decode(error)).facts


@dataclasses.dataclass(slots=True)
class _Sweep:
    """One paged scan of the parked tasks on disk, in the order of their ids.

    Attributes:
        former: The boots that have tried the tasks which the scan has yet to read.
        boots: The boots that count as having tried the tasks which the scan has read, unless those are in memory.
        after: The last id that the scan has read.
    """

    former: _Boots
    boots: _Boots
    after: str = ""


class ParkedTaskRouter:
    """Offers each mismatched task once to each running build, and again to each node that starts later.

    Only the tasks that a running node has yet to try are in memory. After a node's start, a sweep reads the other
    parked tasks from disk, one page at a time. The attempts are not stored, so a new leader offers every task again.

    Args:
        pulls: Returns the last pull of each node that takes tasks.
    """

    def __init__(self, store: "TaskStore", pulls: Callable[[], list[PullTasks]]) -> None:
        self._store = store
        self._pulls = pulls
        # For each task in memory, the boots that have tried it.
        self._tried: dict[str, _Boots] = {}
        # The ids of the tasks on offer, as ordered sets, grouped by the boots that have tried them.
        self._offered: dict[_Boots, dict[str, None]] = {}
        # The boots that have tried every mismatched task that is only on disk. None means that no task is left there.
        self._tried_on_disk: _Boots | None = frozenset() if store.workflows.marked("p", 1) else None
        # The sweep in progress, if any. While `_has_new_nodes` is set, the next `step` calls `_review`.
        self._sweep: _Sweep | None = None
        self._has_new_nodes = False

    def __bool__(self) -> bool:
        return bool(self._offered)

    def on_nodes_changed(self) -> None:
        """Record that a node has started or stopped taking tasks."""
        self._has_new_nodes = self._tried_on_disk is not None or bool(self._offered)

    def step(self) -> bool:
        """Read the next page of a sweep, once the nodes have taken the previous page. Return whether to step again."""
        if self._has_new_nodes:
            self._review(self._pulls())
        # A sweep offers its tasks under `sweep.former`, so that group exists until the previous page is taken.
        if (sweep := self._sweep) is None or sweep.former in self._offered:
            return False
        # The mark "p" indexes the parked tasks.
        ids = self._store.workflows.marked("p", _PAGE, sweep.after)
        for task_id in ids:
            record = None if task_id in self._tried else self._store.get(task_id)
            if record is not None and is_mismatch_error(record.error):
                self._offer(task_id, sweep.former)
        if len(ids) == _PAGE:
            sweep.after = ids[-1]
        else:
            # The sweep is complete. Review again, because a node may have started during it.
            self._tried_on_disk, self._sweep = sweep.boots, None
            self._has_new_nodes = True
        return True

    def park(self, task_id: str, build: str) -> bool:
        """Record that a task does not fit the running nodes with `build`. Return whether another node may fit it."""
        former, pulls = self._tried.get(task_id, frozenset()), self._pulls()
        tried = frozenset(_boot(it) for it in pulls if it.build == build or _boot(it) in former)
        self.forget(task_id)
        if any(_may_try(it, tried) for it in pulls):
            self._offer(task_id, tried)
            return True
        self._leave_on_disk(tried)
        return False

    def is_untried(self, task_id: str, pulls: Iterable[PullTasks]) -> bool:
        """Return whether a running node may still fit a parked task."""
        if (tried := self._tried.get(task_id)) is None:
            sweep = self._sweep
            tried = sweep.boots if sweep is not None and task_id <= sweep.after else self._tried_on_disk
        if tried is None or not any(_may_try(it, tried) for it in pulls):
            return False
        return task_id in self._tried or (
            (record := self._store.get(task_id)) is not None and is_mismatch_error(record.error)
        )

    def has_work_for(self, pull: PullTasks) -> bool:
        """Return whether a node may try some parked task."""
        return any(_may_try(pull, tried) for tried in self._offered)

    def take(self, pull: PullTasks) -> Iterator[str]:
        """Yield the ids of the tasks that a node has not tried. Each yielded task is withdrawn from the offer."""
        for tried in [it for it in self._offered if _may_try(pull, it)]:
            while tried in self._offered:
                self._withdraw(task_id := next(iter(self._offered[tried])))
                yield task_id

    def forget(self, task_id: str) -> None:
        """Stop tracking a task that has made progress, has ended, or was retried or cancelled."""
        if task_id in self._tried:
            self._withdraw(task_id)
            del self._tried[task_id]

    def _review(self, pulls: list[PullTasks]) -> None:
        """After a change of nodes, evict the tasks that no running node can try, and start a sweep for new nodes."""
        self._has_new_nodes = False
        if self._sweep is not None and not any(_may_try(it, self._sweep.former) for it in pulls):
            # Abandon the sweep. Only the boots in both sets have tried the read and the unread tasks.
            self._tried_on_disk, self._sweep = self._sweep.former & self._sweep.boots, None
        for tried in [it for it in self._offered if not any(_may_try(pull, it) for pull in pulls)]:
            for task_id in self._offered.pop(tried):
                del self._tried[task_id]
            self._leave_on_disk(tried)
        if (
            self._sweep is None
            and self._tried_on_disk is not None
            and any(_may_try(it, self._tried_on_disk) for it in pulls)
        ):
            self._sweep = _Sweep(self._tried_on_disk, frozenset(map(_boot, pulls)))

    def _leave_on_disk(self, tried: _Boots) -> None:
        """Account for a task that leaves memory: only the boots in `tried` still count as having tried all on disk."""
        self._tried_on_disk = tried if self._tried_on_disk is None else self._tried_on_disk & tried
        if self._sweep is not None:
            self._sweep.boots &= tried

    def _offer(self, task_id: str, tried: _Boots) -> None:
        self._tried[task_id] = tried
        self._offered.setdefault(tried, {})[task_id] = None

    def _withdraw(self, task_id: str) -> None:
        group = self._offered.get(tried := self._tried[task_id], {})
        group.pop(task_id, None)
        if not group:
            self._offered.pop(tried, None)


def _boot(pull: PullTasks) -> _Boot:
    return pull.node_name, pull.started_at


def _may_try(pull: PullTasks, tried: _Boots) -> bool:
    # A draining node has 0 `slots`, and client workers on a node of 0.6.0 have an empty `build`.
    return bool(pull.slots and pull.build) and _boot(pull) not in tried
