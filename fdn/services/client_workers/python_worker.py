"""The client's side of `fdn.Client.work`: it runs a task's function for each CALL from the connected node.

The node's side is `ClientTaskRunner`, which holds the grants, and applies the slots, the timeout and the count of
retries. A *grant* is the permission for one run, and a *slot* is the capacity for one concurrent run. The worker
decodes the arguments, and decides which exceptions may be retried. It signals that decision in its error's facts:
`no_retry`, `unfit_arguments`, `retry_after_s` and `has_arguments`.

The same coroutines serve both clients. On the blocking client (`_BLOCKS`) they never suspend, and `at_once` runs them.
"""

import asyncio
import contextlib
import datetime
import functools
import math
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn.client.awaitables import resolved
from fdn.client.bodies import plain
from fdn.client.client_operations import END
from fdn.client.serving import ClientJob, ServedName
from fdn.declarations import shared_tasks
from fdn.errors import BadRequest, Cancelled, ConfigError, DeadlineExceeded, Error, from_wire, to_wire
from fdn.messages.interceptors import FunctionRun
from fdn.messages.payloads import is_async_handler
from fdn.parts import TASK_PREFIX
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.function_runner import Runner
from fdn.runner.origins import origin_of
from fdn.runner.run_hooks import call_off_loop
from fdn.runner.run_limits import RunLimits
from fdn.runner.slots import HeldSlots
from fdn.scopes.context import Context, Scope, current_scope
from fdn.scopes.posted_calls import PostedCalls
from fdn.services.client_workers.client_task_runner import LOCAL_OPTIONS
from fdn.services.tasks.context import RetryAfter, TaskContext
from fdn.services.tasks.face.decorator import options_of
from fdn.services.tasks.face.definition import TaskDefinition, definition_of
from fdn.services.tasks.face.retries import next_arguments
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.submitting_run import running_task_var
from fdn.services.tasks.value_encoding import chunks_of
from fdn.services.tasks.worker.execution import function_of, slots_of
from fdn.sync.blocking import at_once

__all__ = ("TaskWorker",)

_INLINE_RESULT_BYTES_MAX: Final = 1024 * 1024  # a larger result is sent in chunks
# age up to which a ping's reply counts; well below the silence after which a node takes a run back
_FRESH_S: Final = 0.5


class TaskWorker(ServedName):
    """One task name that a client serves. It is its own handler, on both the asyncio and the blocking client.

    Raises:
        BadRequest: The function is no task.
        ConfigError: Only a node can run the task.
    """

    replies_if_cancelled = True
    is_async = needs_task = True
    is_generator = False
    wraps_generator = False
    dispatch = None  # as on a node, only `on_run` wraps a task

    def __init__(self, client: Any, function: Callable[..., Any]) -> None:
        name, definition = definition_of(function)
        if definition is None:
            raise ConfigError(f"work({function!r}) has no function", hint="pass a function with @app.task")
        blocks = client._BLOCKS and is_async_handler(function)
        if obstacle := self.obstacle_of(definition) or (blocks and "is an `async def`, and this client blocks"):
            raise ConfigError(f"task {name} {obstacle}", hint="run it on a node, with `fdn run`")
        # No local limit: the node enforces the slots, and a job that queued here could expire without a reply.
        super().__init__("task", client._core.new_number(), concurrency=2**31, handler=self)
        self.name = TASK_PREFIX + name
        # the options of the SUBSCRIBE, which the node checks in `read_offer`
        self._options = {key: _plain(it) for key, it in options_of(function).items() if key not in LOCAL_OPTIONS}
        self._options["slots"] = slots_of(definition, TaskSettings())[0]
        self._options["parameters"] = definition.policy().parameters
        self._options["packed"] = True
        is_shared = definition.app == shared_tasks.name
        app_name = "app" if is_shared else definition.app  # a client has no app of its own
        self._origin = "" if definition.is_named else origin_of(function, app_name, is_shared=is_shared)
        self._rule = definition.retry_rule(0)._replace(has_retries=True)  # the node counts the retries
        if definition.pool.timeout is not None and not self._rule.should_retry(DeadlineExceeded):
            # the node enforces the timeout, and cannot evaluate the rule, whose classes live in this process
            self._options["retry_timeouts"] = False
        self._client = client
        # when the last successful ping was sent
        self._confirmed_at = -math.inf
        self._definition = definition
        self._function = function_of(definition)
        # runs the function for the asyncio client; the blocking client calls it directly
        self._place = FunctionExecutor(Runner(client._interceptors), name, function=self._function)

    @staticmethod
    def obstacle_of(definition: TaskDefinition) -> str:
        """Return the reason why only a node can run a task, or an empty string."""
        obstacles = {
            "is a workflow": definition.is_workflow,
            "has processes=": definition.pool.processes,
            "takes a node": not {*definition.signature.supplied.values()} <= {TaskContext, Context},
        }
        return next(filter(obstacles.get, obstacles), "")

    @property
    def offer_body(self) -> dict[str, Any]:
        """The body of the SUBSCRIBE. It lacks the origin while the node may be one of 0.6.0, which refuses that."""
        has_origin = self._origin and self._client._core.connection.known_cluster.takes_notes
        return self._options | {"origin": self._origin} if has_origin else self._options

    @offer_body.setter
    def offer_body(self, options: dict[str, Any]) -> None:
        self._options = options

    def validate(self, job: ClientJob) -> None:
        """Accept a job with or without a request stream, because large arguments arrive as one."""

    def end(self, error: Error) -> None:
        super().end(error)
        self._place.end_threads()

    def call(self, job: ClientJob, items: object) -> Any:
        """Return the coroutine of one run, or on the blocking client its result."""
        return at_once(self._run(job)) if self._client._BLOCKS else self._run(job)

    async def _run(self, job: ClientJob) -> msgspec.Raw | None:
        client, definition = self._client, self._definition
        body = plain(job.body) if job.request is None else await self._read_chunks(job)
        await self._confirm(job)
        await self._confirm(job)  # the loop may have been blocked during the first request
        try:
            body["packed"] = definition.signature.rebind(body["packed"], body["parameters"])
            if body.get("input"):
                body["packed"] = definition.signature.validated(body["packed"])
            elif body.get("unvalidated") or (body["constrained"] and body["attempt"] == 1):
                definition.signature.check(body["packed"], is_first=bool(body.get("unvalidated")))
            values = definition.signature.read_stored(body["packed"])
        except Error as error:
            refusal = _not_retryable(error)
            if isinstance(error, BadRequest):
                refusal.facts["unfit_arguments"] = True
            raise refusal from None
        about = FunctionRun("task", definition.name, body["id"], body["attempt"])
        reports = None if client._BLOCKS else PostedCalls(asyncio.get_running_loop())
        for key, kind in definition.signature.supplied.items():
            values[key] = self._supply(job, body, about, kind, reports)
        args, kwargs = definition.signature.call_with(values)
        # the node wants a report when the run begins
        if body.get("announce"):
            client._run_now(client._core.report_begun, job)
            if not client._BLOCKS:
                client._pump(client._sockets.push)  # at once, because the function may block the loop
        token = running_task_var.set((about.name, about.id, (current_scope() or Scope()).trace_id))
        try:
            if reports is None:
                result = call_off_loop((), about, self._function, args, kwargs)
            else:
                limits = RunLimits(holding=HeldSlots(asyncio.get_running_loop()))
                try:
                    result = await self._place.run(about, self._function, args, kwargs, limits)
                finally:
                    reports.flush()  # progress behind the reply would be dropped
        except Exception as error:
            if not self._rule.should_retry(type(error)):
                raise _not_retryable(error) from None
            if isinstance(error, RetryAfter):
                raise await self._retry_request(job, error, body) from None
            raise
        finally:
            running_task_var.reset(token)
        try:
            packed = definition.signature.pack_result(result, client._core.may_note)
        except Error as error:
            raise _not_retryable(error) from None
        if len(packed) <= _INLINE_RESULT_BYTES_MAX:
            return msgspec.Raw(packed)
        # `_run_steps` runs an operation that may wait; `_run_now` calls a function of the core that never waits.
        for _, chunk in chunks_of(packed):
            await resolved(client._run_steps(client._operations.put_reply(job, chunk)))
        # the streamed reply ends here, so there is no value to return
        client._run_now(client._core.end_reply, job, client._clock())
        return None

    async def _retry_request(self, job: ClientJob, error: RetryAfter, body: dict[str, Any]) -> Error:
        """Return the error that requests a retry from the node, after streaming any new arguments to it."""
        try:
            arguments = next_arguments(self._definition, error, body["packed"], self._client._core.may_note)
        except Error as refusal:
            return _not_retryable(refusal)
        if not arguments:
            return Error(str(error), retry_after_s=error.pause_s)
        for _, chunk in chunks_of(arguments):
            await resolved(self._client._run_steps(self._client._operations.put_reply(job, chunk)))
        return Error(str(error), retry_after_s=error.pause_s, has_arguments=True)

    async def _confirm(self, job: ClientJob) -> None:
        """Ping the node unless it has replied recently, and raise `Cancelled` if the run was taken back.

        A process that was frozen may read a run before it reads the run's cancellation.
        """
        client = self._client
        if (now := client._clock()) - self._confirmed_at > _FRESH_S:
            with contextlib.suppress(Error):  # a lost connection also ends the job
                await resolved(client.call("fdn.node.ping", channel="coordination"))
                self._confirmed_at = now
        if job.over or job.is_cancelled:
            raise Cancelled(f"task {self._definition.name} has lost its run")

    async def _read_chunks(self, job: ClientJob) -> Any:
        """Reassemble and decode a request that arrives in chunks."""
        client, joined = self._client, bytearray()
        while (chunk := await resolved(client._run_steps(client._operations.next_request(job)))) is not END:
            joined += plain(chunk)
        return msgspec.msgpack.decode(joined)

    def _supply(
        self, job: ClientJob, body: dict[str, Any], about: FunctionRun, kind: type, reports: PostedCalls | None
    ) -> TaskContext | Context:
        """Return the value to inject for a parameter of the type `kind`. `reports` is None on the blocking client."""
        client = self._client
        if kind is Context:
            scope = current_scope() or Scope()
            return Context(
                node=client.id,
                node_id=client.id,
                caller=job.caller,
                target=about.name,
                trace_id=scope.trace_id.hex(),
                span_id=scope.span_id.hex(),
                deadline_at=job.deadline_at or math.inf,
                headers=job.headers,
            )
        report = functools.partial(_report, client, job)
        context = TaskContext(
            about.id, about.name, about.attempt, report if reports is None else functools.partial(reports.post, report)
        )
        context.priority = body["priority"]
        context.submitted_at = body["submitted_at"]
        context.start_at = body["start_at"]

        def on_signal() -> None:
            # a job that is over while its handler still runs needs no reply any more
            context.is_cancelled = job.is_cancelled or (job.over and not job.done)

        job.signal.add(on_signal)
        on_signal()
        return context


def _report(client: Any, job: ClientJob, done: float, total: float | None, message: str) -> None:
    with contextlib.suppress(Error):
        client._run_now(client._core.report_progress, job, {"done": done, "total": total, "message": message})


def _not_retryable(error: Exception) -> Error:
    """Return a copy of the error with the fact `no_retry`, which forbids a retry."""
    marked = from_wire(to_wire(error))
    marked.facts["no_retry"] = True
    return marked


def _plain(option: Any) -> Any:
    return option.total_seconds() if isinstance(option, datetime.timedelta) else option
