"""`TaskGroup`: the handle for the progress, results, cancellation and retry of several tasks of one name.

A *named* group consists of the tasks with the ids `GROUP/0`, `GROUP/1` and so on. Any list of ids is a group too.
"""

import collections
import itertools
import logging
import math
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, TypeVar

from fdn.errors import DeadlineExceeded, NotFound
from fdn.runner.slot_lending import with_lent_slot
from fdn.services.tasks.face.task_run import TaskRun
from fdn.services.tasks.face.task_sender import TaskSender
from fdn.services.tasks.requests import (
    ENDED,
    PAGE_MAX,
    CancelTasks,
    GroupPage,
    GroupProgress,
    ListGroup,
    RetryTasks,
    TaskEnd,
)
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration, to_seconds

__all__ = ("TaskGroup", "progress_of", "size_of")

_log = logging.getLogger(__name__)
_R = TypeVar("_R")
_MISSING_HINT: Final = (
    "it has passed keep=, was merged, or was not submitted; submit_many returns the ids of merged tasks"
)


class TaskGroup(Handle, Generic[_R]):
    """The tasks of one `submit_many`. `tasks.group` makes it.

    Attributes:
        name: The name of the tasks.
    """

    def __init__(self, port: Port, name: str, members: str | Sequence[str], run_of: Callable[[str], TaskRun[_R]]):
        self.name = name
        self._port = port
        self._sender = TaskSender.of(port)
        # The name of a named group, or the ids of the tasks.
        self._members = members
        self._run_of = run_of
        self._has_warned = False

    def __repr__(self) -> str:
        return f"<TaskGroup {self.name} {self._members if isinstance(self._members, str) else len(self._members)}>"

    async def progress(self) -> GroupProgress:
        """Count the group's tasks by state. The first call that finds a member `missing` logs a warning.

        Raises:
            NotFound: No task of the group is stored.
        """
        whole = await self._read()
        if len(states := whole.states) < whole.size and not self._has_warned:
            self._has_warned = True
            _log.warning("%s; %s", self._describe_missing(states), _MISSING_HINT)
        return progress_of(list(states.values()), whole.size)

    async def results(self, timeout: Duration | None = None) -> list[_R]:
        """Wait until all tasks have ended, and return their results in the order of submission.

        Raises:
            RemoteError: A task has failed. The errors are those of `TaskRun.result`, for the first such task.
            DeadlineExceeded: A task has not ended within `timeout`.
            NotFound: A task was merged, has passed `keep` or was not submitted, so the list would be wrong.
        """
        timeout_s = to_seconds("timeout", timeout)
        ends_at = self._port.steady() + (math.inf if timeout_s is None else timeout_s)
        ids = await self._ordered_ids() if isinstance(self._members, str) else list(self._members)
        ends: dict[str, TaskEnd] = {}
        for start in range(0, len(ids), PAGE_MAX):
            while left := [it for it in ids[start : start + PAGE_MAX] if it not in ends]:
                # A task that waits here lends its slot meanwhile. The pair names an awaited task for deadlock
                # detection.
                found = await with_lent_slot(self._sender.poll(self.name, left, ends_at), (self.name, left[0]))
                if not found:
                    raise DeadlineExceeded(f"task {self.name} {left[0]} has not ended within {timeout_s:g} s")
                ends.update((it.id, it) for it in found)
        return [await self._run_of(it)._result_of(ends[it], ends_at) for it in ids]

    async def cancel(self) -> int:
        """Cancel the unfinished tasks, and return their number.

        A task keeps running if a submission from outside the group has merged into it.
        """
        whole = await self._read()
        # A list of ids names a task once for each of the group's own submissions.
        own = collections.Counter(list(whole.states) if isinstance(self._members, str) else self._members)
        unfinished = [key for key, it in whole.states.items() if it not in ENDED]
        # `merges` excludes the submission that stored the task. So a task with fewer merges than `own` serves only this
        # group.
        ids = [it for it in unfinished if whole.merges.get(it, 0) < own[it]]
        if skipped := len(unfinished) - len(ids):
            text = "a cancelled group of %s has spared %d of its tasks, which stand for other submissions too"
            _log.warning(text, self.name, skipped)
        return await self._change(CancelTasks, ids)

    async def retry(self) -> int:
        """Run the failed tasks again, and return their number."""
        return await self._change(
            RetryTasks, [key for key, it in (await self._read()).states.items() if it == "failed"]
        )

    async def _ordered_ids(self) -> list[str]:
        """Return the ids of a named group in the order of their numbers, or raise `NotFound` if one is missing."""
        whole = await self._read()
        if len(states := whole.states) < whole.size:
            raise NotFound(self._describe_missing(states), hint=_MISSING_HINT)
        return list(states)

    def _describe_missing(self, states: dict[str, str]) -> str:
        """Return a message that names the first member that is not stored."""
        ids = (f"{self._members}/{it}" for it in itertools.count()) if isinstance(self._members, str) else self._members
        return f"the group lacks task {self.name} {next(it for it in ids if it not in states)}"

    async def _change(self, kind: type[CancelTasks | RetryTasks], ids: list[str]) -> int:
        pages = (ids[start : start + PAGE_MAX] for start in range(0, len(ids), PAGE_MAX))
        return sum([len(await self._sender.send_request(kind(self.name, page))) for page in pages])

    async def _read(self) -> GroupPage:
        """Return the whole group, in the order of submission. Its `size` is the number of members."""
        states: dict[str, str] = {}
        merges: dict[str, int] = {}
        size = 0
        if isinstance(self._members, str):
            request = ListGroup(self.name, self._members)
            while True:
                page = await self._sender.send_request(request)
                states |= page.states
                merges |= page.merges
                size = max(size, size_of(page))
                if not page.next:
                    break
                request.after = page.next
            # Sorting `GROUP/NUMBER` by length and then by text gives numeric order.
            states = dict(sorted(states.items(), key=lambda it: (len(it[0]), it[0])))
        else:
            size = len(set(self._members))
            for start in range(0, len(self._members), PAGE_MAX):
                ids = list(self._members[start : start + PAGE_MAX])
                page = await self._sender.send_request(ListGroup(self.name, ids=ids))
                states |= page.states
                merges |= page.merges
        if self._members and not states:
            group = f" {self._members!r}" if isinstance(self._members, str) else ""
            raise NotFound(
                f"no task {self.name} belongs to the group{group}",
                hint="a finished task is kept for keep=",
                unknown_id=True,
            )
        return GroupPage(states, size=size, merges=merges)


def size_of(page: GroupPage) -> int:
    """Return a lower bound of a named group's size, from one of its pages."""
    return max([page.size, *(int(it.rpartition("/")[2]) + 1 for it in page.states)])


def progress_of(states: Sequence[str], size: int = 0) -> GroupProgress:
    """Count the states of a group's stored tasks. The group has `size` members."""
    counts: dict[str, Any] = collections.Counter(states)
    counts["missing"] = max(0, size - len(states))
    return GroupProgress(total=len(states), done=sum(counts[it] for it in ENDED), **counts)
