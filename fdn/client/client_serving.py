"""The methods with which `fdn.Client` serves, and runs its *jobs*: the incoming calls and casts."""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Never, cast

from fdn.client.awaitables import load_asyncio
from fdn.client.child_runs import end_with_child
from fdn.client.client_methods import ClientMethods
from fdn.client.client_operations import END
from fdn.client.core import CancelJob, StartJob
from fdn.client.scopes import enter, replied
from fdn.client.serving import ClientJob
from fdn.client.unclosed_clients import EXITS
from fdn.errors import Error, raised_by_handler
from fdn.messages.handler_spans import SDK, end_span
from fdn.scopes.submissions import UNAWAITED, Submissions, set_submissions
from fdn.values.durations import Duration

if TYPE_CHECKING:
    import asyncio

    from fdn.client.client import Client
    from fdn.client.handlers import Handler
    from fdn.client.job_tasks import JobTasks
    from fdn.client.streams import ClientService
    from fdn.registry.check import CheckSpec

__all__ = ("ClientServingMethods",)


class ClientServingMethods(ClientMethods):
    """The base of `fdn.Client` that offers services, and runs their handlers on its event loop."""

    _loop: asyncio.AbstractEventLoop | None
    _jobs: JobTasks | None

    def serve(
        self,
        name: str,
        target: Any,
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int | None = None,
        mailbox_max: int | None = None,
        threads: int = 0,
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        endpoint: str = "",
        checks: Sequence[CheckSpec] = (),
        retries: int | None = None,
        handler_timeout: Duration | None = None,
        **refused: Never,
    ) -> ClientService:
        """Serve a class, an instance or a function under `name`. `fdn.App.service` describes the options.

        Await the result to know that the node has accepted the service. Otherwise the client logs a refusal.

        Args:
            name: The service's name, or `service.method` for a function.
            target: A class or an instance, whose public methods are served, or a function or another callable.
            concurrency: The maximum number of concurrent calls. None is 64.
            **refused: The options of worker processes, which only a member has.

        Raises:
            ConfigError: The handler or an option is invalid, or needs a member.
            Conflict: This client already serves `name`.
            VersionMismatch: The connected node is too old for a class, or for an option.
        """
        from fdn.client.services import make_service

        self._refuse_options("serve", f"the service {name}", refused)
        options: dict[str, Any] = {"version": version, "capabilities": capabilities, "concurrency": concurrency}
        options |= {"mailbox_max": mailbox_max, "threads": threads, "labels": labels, "weight": weight}
        options |= {"endpoint": endpoint, "checks": checks, "retries": retries, "handler_timeout": handler_timeout}
        offer = make_service(self, name, target, **options)
        self._core.receivers.check_unserved(offer.service)
        handle = self._service_handle(offer.service)
        if self._is_app_running and self._app_run is not None and self._app_run.held is not None:
            self._app_run.held.append(offer)
        else:
            handle._offer(offer.steps())
        return handle

    async def work(self, task: Callable[..., Any]) -> ClientService:
        """Run a function with `@app.task` for the cluster, until `withdraw`. The connected node fetches the tasks.

        Raises:
            ConfigError: The task is a workflow, takes a node, or has `processes=`.
            Conflict: The connected node runs the task itself.
        """
        return self._service_handle(await self._run_steps(self._offer_task(task)))

    def _service_handle(self, service: Any) -> ClientService:
        from fdn.client.streams import ClientService

        handle = ClientService(self, service)
        end_with_child(lambda: not service.withdrawn and service.error is None, handle.drain, handle.withdraw)
        return handle

    # -- handlers

    def _start_jobs(self, effects: Iterable[StartJob]) -> None:
        """Start some jobs. A plain `def` runs inline, and any other handler runs in a task."""
        for effect in effects:
            job = effect.job
            handler: Handler = job.handler
            if self._loop is None:  # the program exits
                self._core.abandon(job, EXITS, self._clock())
            elif handler.needs_task or job.retries:
                if self._jobs is None:
                    from fdn.client.job_tasks import JobTasks

                    self._jobs = JobTasks(cast("Client", self))
                self._jobs.start(job)
            elif job.deadline_at and job.is_expired(self._clock()):
                self._core.expire(job, self._clock())
            else:
                job.service.context.copy().run(self._run_inline, job)

    def _run_inline(self, job: ClientJob) -> None:
        set_submissions(submissions := Submissions() if job.number else UNAWAITED)
        result, failure, span = None, None, None
        try:
            enter(job.meta, job.deadline_at, self._cluster)
            span = job.begin_span() if SDK in sys.modules else None
            result = job.handler.call(job, None)
            replied()
            if submissions.unstored:
                from fdn.client.handler_coroutines import snapshot

                result = snapshot(self, result)
        except BaseException as error:
            failure = self._failure(error)
        if span is not None:
            end_span(span, self.name, job.caller, failure)
        submissions.has_ended = True
        if submissions.unstored:
            submissions.then(lambda it: self._run_now(self._end_job, job, result, self._failure(it) if it else failure))
        else:
            self._end_job(job, result, failure)

    def _end_job(self, job: ClientJob, result: Any, failure: BaseException | None) -> None:
        if failure is None:
            self._core.reply(job, result, self._clock())
        else:
            self._core.fail(job, failure, self._clock())

    def _runners(self) -> dict[ClientJob, Any]:
        return {} if self._jobs is None else self._jobs.running

    def _cancel_job(self, effect: CancelJob) -> None:
        if self._jobs is not None:
            self._jobs.stop(effect.job)

    def _failure(self, error: BaseException) -> BaseException:
        """Return a handler's exception as its caller should see it.

        Raise the exception again if it is meant to end the task or the process.
        """
        from fdn.scopes.process_exits import ends_task

        if ends_task(error):
            raise error
        return raised_by_handler(error)

    def _request_items(self, job: ClientJob) -> AsyncIterator[Any]:
        """Return the bodies of a job's request stream."""
        from fdn.client.handlers import RequestReader

        has_failed = False

        async def read() -> Any:
            nonlocal has_failed
            if has_failed:  # a handler that ignores the stream's error must stay cancellable
                await load_asyncio().sleep(0)
            try:
                item = await self._run_steps(self._operations.next_request(job))
            except Error:
                has_failed = True
                raise
            if item is END:
                raise StopAsyncIteration
            return item

        return RequestReader(read)
