"""The tasks in which an asyncio client runs its handlers.

A task costs more than a short handler. So the jobs that arrive together run as a *series*, one after the other in one
task. The series ends with the first handler that suspends, sets a context variable or is cancelled. That handler keeps
the task, and each remaining job gets its own. So jobs begin in their order, no job waits for a suspended one, and no
handler sees another's context variables or cancellation.
"""

import asyncio
import collections
import contextvars
from typing import TYPE_CHECKING, Final

from fdn.background import start_task
from fdn.client.jobs import serve_job
from fdn.client.scopes import needs_scope
from fdn.client.serving import ClientJob
from fdn.errors import Error
from fdn.scopes.context import client_scope, set_scope

if TYPE_CHECKING:
    from fdn.client.client import Client

__all__ = ("JobTasks",)

_HOLD_S: Final = 0.002  # for which an answer waits for further ones, so that the node works beside the series
_SLICE_S: Final = 0.005  # for which a series also takes the jobs that have waited for its first ones


class JobTasks:
    """The jobs of one client whose handlers may suspend.

    Attributes:
        running: The task of each job that has begun.
    """

    def __init__(self, client: "Client") -> None:
        self._client = client
        self._queued: collections.deque[ClientJob] = collections.deque()
        self._series: asyncio.Task[None] | None = None  # until its first step has ended
        self.running: dict[ClientJob, asyncio.Task[None]] = {}

    def start(self, job: ClientJob) -> None:
        """Begin a job in the next pass of the loop."""
        self._queued.append(job)
        if self._series is None and (loop := self._client._loop) is not None:
            name = f"fdn-client-{job.service.name}"
            context = job.service.context
            self._series = start_task(self._serve_series(context), loop, name=name, context=context.copy())
            loop.call_soon(self._end_series)

    def stop(self, job: ClientJob) -> None:
        """Cancel a job's handler."""
        if job in self.running:
            self.running[job].cancel()
        elif job in self._queued:
            self._queued.remove(job)
            self._on_done(job)

    def tasks(self) -> "list[asyncio.Task[None]]":
        """Return a task for each job."""
        self._end_series()
        return list(self.running.values())

    async def _serve_series(self, context: contextvars.Context) -> None:
        client, queued, task = self._client, self._queued, asyncio.current_task()
        assert task is not None
        now = client._clock()
        sends_at, ends_at = now + _HOLD_S, now + _SLICE_S
        while queued and self._series is task and not task.cancelling():
            if queued[0].service.context is not context and _differ(queued[0].service.context, context):
                return
            job = queued.popleft()
            self.running[job] = task
            _enter_scope(job)
            before = contextvars.copy_context()
            try:
                await serve_job(client, job)
            finally:
                self._on_done(job)
            try:  # `_differ`, without the call
                if before != contextvars.copy_context():
                    return
            except Exception:
                return
            now = client._clock()
            if now < ends_at and (now >= sends_at if queued else client._core.has_effects):
                client._push()  # which also starts the jobs that have waited
                sends_at = now + _HOLD_S

    def _end_series(self) -> None:
        self._series = None
        while self._queued:
            self._start_alone(self._queued.popleft())

    def _start_alone(self, job: ClientJob) -> None:
        context = job.service.context.copy()
        context.run(_enter_scope, job)
        task = start_task(serve_job(self._client, job), name=f"fdn-client-{job.service.name}", context=context)
        self.running[job] = task
        task.add_done_callback(lambda _: self._on_done(job))

    def _on_done(self, job: ClientJob) -> None:
        self.running.pop(job, None)
        if not job.done:
            client = self._client
            client._now(client._core.fail, job, Error("the handler was cancelled"), client._clock())


def _differ(one: contextvars.Context, other: contextvars.Context) -> bool:
    try:
        return one != other
    except Exception:  # values need not be comparable
        return True


def _enter_scope(job: ClientJob) -> None:
    set_scope(client_scope(job.meta, job.deadline_at) if needs_scope(job.meta, job.deadline_at) else None)
