"""The handle of several tasks of one name."""

import collections
import math
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

from fdn.errors import DeadlineExceeded, NotFound
from fdn.handle import Handle
from fdn.port import Port
from fdn.runner.lending import with_lent_slot
from fdn.services.tasks.requests import ENDED, PAGE_MAX, CancelTasks, GroupProgress, ListGroup, RetryTasks, TaskEnd
from fdn.services.tasks.sending import TaskSender
from fdn.services.tasks.task_run import TaskRun
from fdn.values.durations import Duration, to_seconds

__all__ = ("TaskGroup", "progress_of")

_R = TypeVar("_R")


class TaskGroup(Handle, Generic[_R]):
    """The tasks of one `submit_many`. `tasks.group` makes it.

    Attributes:
        name: The name of the tasks.
    """

    def __init__(self, port: Port, name: str, members: str | Sequence[str], run_of: Callable[[str], TaskRun[_R]]):
        self.name = name
        self._port = port
        self._sender = TaskSender.of(port)
        self._members = members
        self._run_of = run_of

    def __repr__(self) -> str:
        return f"<TaskGroup {self.name} {self._members if isinstance(self._members, str) else len(self._members)}>"

    async def progress(self) -> GroupProgress:
        """Count the group's tasks by state.

        Raises:
            NotFound: No task of the group is stored.
        """
        return progress_of(list((await self._states()).values()))

    async def results(self, timeout: Duration | None = None) -> list[_R]:
        """Wait until all tasks have ended, and return their results in the order of submission.

        Raises:
            RemoteError: A task has failed. The errors are those of `TaskRun.result`, for the first such task.
            DeadlineExceeded: A task has not ended within `timeout`.
            NotFound: A task was merged or has passed `keep`, so the later results would take wrong places.
        """
        timeout_s = to_seconds("timeout", timeout)
        ends_at = self._port.wall() + (math.inf if timeout_s is None else timeout_s)
        ids = await self._numbered(self._members) if isinstance(self._members, str) else list(self._members)
        ends: dict[str, TaskEnd] = {}
        for start in range(0, len(ids), PAGE_MAX):
            while left := [it for it in ids[start : start + PAGE_MAX] if it not in ends]:
                found = await with_lent_slot(self._sender.poll(self.name, left, ends_at), (self.name, left[0]))
                if not found:
                    raise DeadlineExceeded(f"task {self.name} {left[0]} has not ended within {timeout_s:g} s")
                ends.update((it.id, it) for it in found)
        return [await self._run_of(it)._result_of(ends[it]) for it in ids]

    async def cancel(self) -> int:
        """Cancel the unfinished tasks, and return their number."""
        return await self._steer(CancelTasks, [key for key, it in (await self._states()).items() if it not in ENDED])

    async def retry(self) -> int:
        """Run the failed tasks again, and return their number."""
        return await self._steer(RetryTasks, [key for key, it in (await self._states()).items() if it == "failed"])

    async def _numbered(self, group: str) -> list[str]:
        """Return the ids of a named group, each at the place of its number."""
        ids = list(await self._states())
        for place, task_id in enumerate(ids):
            if not task_id.endswith(f"/{place}"):
                hint = "it has passed keep=, or was merged; for merged tasks, pass the ids that submit_many returns"
                raise NotFound(f"the group lacks task {self.name} {group}/{place}", hint=hint)
        return ids

    async def _steer(self, kind: type[CancelTasks | RetryTasks], ids: list[str]) -> int:
        pages = (ids[start : start + PAGE_MAX] for start in range(0, len(ids), PAGE_MAX))
        return sum([len(await self._sender.ask(kind(self.name, page))) for page in pages])

    async def _states(self) -> dict[str, str]:
        """Return the state of each stored task, in the order of submission."""
        states: dict[str, str] = {}
        if isinstance(self._members, str):
            request = ListGroup(self.name, self._members)
            while True:
                page = await self._sender.ask(request)
                states |= page.states
                if not page.next:
                    break
                request.after = page.next
            states = dict(sorted(states.items(), key=lambda it: (len(it[0]), it[0])))
        else:
            for start in range(0, len(self._members), PAGE_MAX):
                ids = list(self._members[start : start + PAGE_MAX])
                states |= (await self._sender.ask(ListGroup(self.name, ids=ids))).states
        if self._members and not states:
            group = f" {self._members!r}" if isinstance(self._members, str) else ""
            raise NotFound(f"no task {self.name} belongs to the group{group}", hint="a finished task is kept for keep=")
        return states


def progress_of(states: Sequence[str]) -> GroupProgress:
    """Count the states of a group's tasks."""
    counts: dict[str, Any] = collections.Counter(states)
    return GroupProgress(total=len(states), done=sum(counts[it] for it in ENDED), **counts)
