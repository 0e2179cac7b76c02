"""The verbs of `node.tasks` that act on a whole name: pauses, and schedules as data."""

import builtins
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fdn.errors import BadRequest, ConfigError
from fdn.handle import Handle
from fdn.port import Port
from fdn.services.tasks.definition import definition_of, read_timing
from fdn.services.tasks.requests import (
    INLINE_BYTES_MAX,
    DeleteSchedule,
    ListSchedules,
    NewSchedule,
    PauseTasks,
    PutSchedule,
    TaskSchedule,
)
from fdn.services.tasks.sending import TaskSender
from fdn.services.tasks.submission import new_task, valid_arguments, valid_task_id
from fdn.values.durations import Duration

__all__ = ("NameControls",)


class NameControls(Handle):
    """The base class of `Tasks`."""

    def __init__(self, port: Port) -> None:
        self._port = port
        self._sender = TaskSender.of(port)

    async def pause(self, name: Callable[..., Any] | str) -> bool:
        """Start no task of a name until `resume`. Running tasks finish, and submissions are stored.

        Returns:
            False if the name was paused already.

        Raises:
            NotFound: The cluster does not know the name.
        """
        return await self._sender.ask(PauseTasks(definition_of(name)[0], True))

    async def resume(self, name: Callable[..., Any] | str) -> bool:
        """Let the tasks of a paused name start again. Return False if the name was not paused."""
        return await self._sender.ask(PauseTasks(definition_of(name)[0], False))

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
        new = new_task(name, definition, valid_arguments(args), kwargs or {}, self._port.wall)
        if len(new.packed) > INLINE_BYTES_MAX:
            raise BadRequest(f"the arguments of a schedule of {name} exceed 16 KiB", hint="pass a key to the data")
        given = NewSchedule(valid_task_id(id), new.packed, timing.cron, timezone, timing.every_s, new.is_checked)
        await self._sender.ask(PutSchedule(name, given))

    async def unschedule(self, task: Callable[..., Any] | str, id: str | int | uuid.UUID) -> bool:
        """Delete a schedule, and return whether there was one. A task that it has submitted stays."""
        return await self._sender.ask(DeleteSchedule(definition_of(task)[0], valid_task_id(id)))

    async def schedules(self, task: Callable[..., Any] | str) -> builtins.list[TaskSchedule]:
        """Return the schedules that `schedule` has stored for a name, sorted by id."""
        request, found = ListSchedules(definition_of(task)[0]), builtins.list[TaskSchedule]()
        while page := await self._sender.ask(request):
            found += page
            request.after = page[-1].id
        return found
