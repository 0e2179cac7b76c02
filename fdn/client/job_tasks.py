"""The asyncio tasks in which `fdn.Client` runs its handlers. A *job* is one incoming call or cast.

Creating a task costs more than a short handler. So the jobs that arrive together run as a *batch*, one after the other
in one task. The batch ends with the first handler that suspends, sets a context variable or is cancelled. That handler
keeps the task, and each remaining job gets its own.

The casts of one RUN envelope also share one job and its slot, under the same conditions. The casts that are left in the
next loop iteration become ordinary jobs.

So jobs begin in their order of arrival, no job waits for a suspended job, and no handler sees another handler's context
variables or cancellation.
"""

import asyncio
import collections
import contextvars
from typing import TYPE_CHECKING, Final

from fdn.client.core_jobs import as_unhandled
from fdn.client.handler_coroutines import serve_job
from fdn.client.scopes import needs_scope
from fdn.client.serving import ClientJob, own_service_var
from fdn.errors import Cancelled, Error
from fdn.scopes.background import start_task
from fdn.scopes.context import client_scope, set_scope
from fdn.scopes.submissions import UNAWAITED, Submissions, set_submissions

if TYPE_CHECKING:
    from fdn.client.client import Client

__all__ = ("JobTasks",)

# how long a reply waits for further replies; after that it is sent, so that the node works during the batch
_REPLY_LINGER_S: Final = 0.002
_SLICE_S: Final = 0.005  # how long a batch also takes on the jobs that waited for the slots of its first jobs


class JobTasks:
    """The jobs of one client whose handlers may suspend.

    Attributes:
        running: The task of each job that has begun.
    """

    def __init__(self, client: "Client") -> None:
        self._client = client
        self._queued: collections.deque[ClientJob] = collections.deque()
        # the task of the current batch, until its first step has ended
        self._batch_task: asyncio.Task[None] | None = None
        self.running: dict[ClientJob, asyncio.Task[None]] = {}

    def start(self, job: ClientJob) -> None:
        """Queue a job, which begins in the next iteration of the loop."""
        self._queued.append(job)
        if self._batch_task is not None and not job.leads_run:
            return
        client, loop = self._client, self._client._loop
        if loop is None or loop.is_closed():
            return
        if self._batch_task is None:
            name = f"fdn-client-{job.service.name}"
            context = job.service.context
            self._batch_task = start_task(self._serve_batch(context), loop, name=name, context=context.copy())
            loop.call_soon(self._end_batch)
        if job.leads_run:  # runs after the batch's first step
            loop.call_soon(lambda: client._run_now(client._core.fill_slots, job.service, client._clock()))

    def stop(self, job: ClientJob) -> None:
        """Cancel a job's handler."""
        if job in self.running:
            self.running[job].cancel()
        elif job in self._queued:
            self._queued.remove(job)
            self._on_done(job)

    def tasks(self) -> "list[asyncio.Task[None]]":
        """Give each queued job its own task, and return the tasks of all jobs."""
        self._end_batch()
        return list(self.running.values())

    def abandon(self) -> list[ClientJob]:
        """Return the jobs that run, or are about to begin, because their loop has ended. The caller counts them."""
        for task in filter(None, (self._batch_task, *self.running.values())):
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        return [*self.running, *self._queued]

    async def _serve_batch(self, context: contextvars.Context) -> None:
        """Run the queued jobs one after the other, for as long as they can share this task."""
        client, queued, task = self._client, self._queued, asyncio.current_task()
        assert task is not None
        cluster = client._cluster
        now = client._clock()
        sends_at, ends_at = now + _REPLY_LINGER_S, now + _SLICE_S
        while queued and self._batch_task is task and not task.cancelling():
            if queued[0].service.context is not context and _differ(queued[0].service.context, context):
                return
            job = queued.popleft()
            self.running[job] = task
            _enter_scope(job, cluster)
            before = contextvars.copy_context()
            try:
                await (self._serve_run(job, task, ends_at) if job.leads_run else serve_job(client, job))
            finally:
                self._on_done(job)
            try:  # `_differ`, inlined for speed
                if before != contextvars.copy_context():
                    return
            except Exception:
                return
            now = client._clock()
            if now < ends_at and (now >= sends_at if queued else client._core.has_effects):
                client._push()  # also starts the jobs that waited for a slot
                sends_at = now + _REPLY_LINGER_S

    async def _serve_run(self, job: ClientJob, task: "asyncio.Task[None]", ends_at: float) -> None:
        """Run a cast, and then the further casts of its RUN, for as long as they can share its job and this task."""
        client, service, context = self._client, job.service, contextvars.copy_context()
        core, clock = client._core, client._clock
        try:
            while True:
                await job.handler.call(job, None)
                if self._batch_task is not task or task.cancelling() or _differ(context, contextvars.copy_context()):
                    break
                # A job that is queued here, or has a `StartJob`, may be older than the next cast.
                if self._queued or core.has_effects or clock() >= ends_at or not service.take_cast(job):
                    break
        except BaseException as error:
            client._run_now(core.fail, job, client._failure(error), clock())
        else:
            client._run_now(core.reply, job, None, clock())

    def _end_batch(self) -> None:
        """End the current batch, and give each remaining job its own task."""
        self._batch_task = None
        while self._queued:
            self._start_alone(self._queued.popleft())

    def _start_alone(self, job: ClientJob) -> None:
        context = job.service.context.copy()
        context.run(_enter_scope, job, self._client._cluster)
        task = start_task(serve_job(self._client, job), name=f"fdn-client-{job.service.name}", context=context)
        self.running[job] = task
        task.add_done_callback(lambda _: self._on_done(job))

    def _on_done(self, job: ClientJob) -> None:
        self.running.pop(job, None)
        if not job.done:
            client = self._client
            # `fail` would log any other error of a job that is over.
            error = Cancelled("the handler was cancelled") if job.over else Error("the handler was cancelled")
            client._run_now(client._core.fail, job, as_unhandled(job, error), client._clock())


def _differ(one: contextvars.Context, other: contextvars.Context) -> bool:
    try:
        return one != other
    except Exception:  # values need not be comparable
        return True


def _enter_scope(job: ClientJob, source: object) -> None:
    if own_service_var.get() is not job.service.title:
        own_service_var.set(job.service.title)
    set_submissions(Submissions() if job.number else UNAWAITED)
    set_scope(
        client_scope(job.meta, job.deadline_at, source) if job.deadline_at or needs_scope(job.meta, 0.0) else None
    )
