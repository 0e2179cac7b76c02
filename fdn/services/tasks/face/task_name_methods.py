"""The methods of `node.tasks` that act on a whole task name: pausing, resuming and stored schedules."""

import builtins
import contextlib
import difflib
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fdn.errors import UNANSWERED, BadRequest, ConfigError, Denied, Error
from fdn.services.tasks.face.definition import definition_of, read_timing
from fdn.services.tasks.face.submission import new_task, valid_arguments, valid_task_id
from fdn.services.tasks.face.task_sender import TaskSender
from fdn.services.tasks.requests import (
    INLINE_BYTES_MAX,
    CountTasks,
    DeleteSchedule,
    ListSchedules,
    NewSchedule,
    PauseTasks,
    PutSchedule,
    TaskCounts,
    TaskSchedule,
)
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration
from fdn.values.stored_arguments import fits_parameters

__all__ = ("TaskNameMethods",)

_log = logging.getLogger(__name__)


class TaskNameMethods(Handle):
    """The base class of `Tasks`."""

    def __init__(self, port: Port) -> None:
        self._port = port
        self._sender = TaskSender.of(port)
        # The last arguments of `_warn_if_unfit`, so that equal schedules are checked once.
        self._checked_call: object = None

    async def pause(self, name: Callable[..., Any] | str) -> bool:
        """Start no task of a name until `resume`. Running tasks finish, and submissions are stored.

        For a Django task, `pause`, `resume`, `cancel_all`, `retry_all` and `forget` apply to all its queues.

        Returns:
            False if the name was paused already.

        Raises:
            NotFound: The cluster does not know the name.
        """
        return any([await self._sender.send_request(PauseTasks(it, True)) for it in await self._queue_names(name)])

    async def resume(self, name: Callable[..., Any] | str) -> bool:
        """Let the tasks of a paused name start again. Return False if the name was not paused."""
        return any([await self._sender.send_request(PauseTasks(it, False)) for it in await self._queue_names(name)])

    async def schedule(
        self,
        task: Callable[..., Any] | str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        id: str | int | uuid.UUID,
        cron: str = "",
        timezone: str = "UTC",
        every: Duration | None = None,
    ) -> None:
        """Store a schedule that submits a task with these arguments, or replace the schedule with this `id`.

        Its runs never overlap, and missed runs are made up by one run. A repeated call keeps the next due time.
        Each run gets the headers of this call.
        For a name, a warning is logged if no node runs the task, or if its function has other parameters.

        Args:
            task: The task's function or name.
            args: The positional arguments of each run.
            kwargs: The keyword arguments of each run.
            id: Names the schedule among those of the task.
            cron: A cron expression.
            timezone: The zone of `cron`.
            every: A period, in place of `cron`.

        Raises:
            BadRequest: The times are invalid, or the arguments do not fit or exceed 16 KiB.
            Overloaded: The name has `tasks.schedules_max` schedules.
        """
        name, definition = definition_of(task)
        try:
            timing = read_timing(cron, timezone, every)
        except ConfigError as error:
            raise BadRequest(error.message, hint=error.hint) from None
        # This only checks and encodes the arguments, and submits nothing.
        new = new_task(name, definition, valid_arguments(args), kwargs or {}, self._port.wall)
        if len((await self._sender.choose_form(new)).packed) > INLINE_BYTES_MAX:
            raise BadRequest(f"the arguments of a schedule of {name} exceed 16 KiB", hint="pass a key to the data")
        given = NewSchedule(valid_task_id(id), new.packed, timing.cron, timezone, timing.every_s, new.is_checked)
        given.headers = new.headers and await self._port.own_headers(new.headers)
        given.parameters = new.parameters
        await self._sender.send_request(PutSchedule(name, given))
        if definition is None and (call := (name, len(args), sorted(kwargs or ()))) != self._checked_call:
            self._checked_call = call
            with contextlib.suppress(Error):  # the schedule is stored, and the key may lack the right to read
                await self._warn_if_unfit(*call)

    async def unschedule(self, task: Callable[..., Any] | str, id: str | int | uuid.UUID) -> bool:
        """Delete a schedule, and return whether there was one. A task that it has submitted stays."""
        return await self._sender.send_request(DeleteSchedule(definition_of(task)[0], valid_task_id(id)))

    async def schedules(self, task: Callable[..., Any] | str) -> builtins.list[TaskSchedule]:
        """Return the schedules that `schedule` has stored for a name, sorted by id."""
        request, found = ListSchedules(definition_of(task)[0]), builtins.list[TaskSchedule]()
        while page := await self._sender.send_request(request):
            found += page
            request.after = page[-1].id
        return found

    async def _queue_names(self, task: Callable[..., Any] | str) -> builtins.list[str]:
        """Return the task names to which an operation on a task applies: its own, or all queues of a Django task."""
        name, definition = definition_of(task)
        own: builtins.list[TaskCounts] = []
        try:
            if definition is None:
                own = await self._sender.send_request(CountTasks(name))
                # `takes` is set once a node has declared the name. Search all names unless it is known not to head
                # several queues.
                if not any(it.takes is not None and it.queue_of != name for it in own):
                    known = await self._sender.send_request(CountTasks())
                    return [it.name for it in known if name in (it.name, it.queue_of)] or [name]
        except (Denied, *UNANSWERED):  # the name's own partition may still be available
            if any(it.queue_of for it in own):  # the operation would miss the other queues
                raise
        return [name]

    async def _warn_if_unfit(self, name: str, positional: int, keywords: builtins.list[str]) -> None:
        """Warn now if no node runs a schedule's task, or if the arguments do not fit its function.

        The first run would show that much later. It is no error, because a fitting node may still start.
        """
        for row in await self._sender.send_request(CountTasks(name)):
            if not row.nodes:
                names: builtins.list[str] = []
                with contextlib.suppress(Denied):
                    names = [it.name for it in await self._sender.send_request(CountTasks()) if it.nodes]
                guess = "".join(f'; did you mean "{it}"?' for it in difflib.get_close_matches(name, names, n=1))
                _log.warning("note: no node runs %s now, so the schedule's tasks wait%s", name, guess)
            elif row.takes is not None and not fits_parameters(row.takes, positional, keywords):
                _log.warning("note: the schedule's arguments do not fit task %s(%s)", name, ", ".join(row.takes))
