"""The implementation of `fdn.testing.eager_tasks`: it runs submitted tasks at once, in the submitter's process.

Arguments and results go through the real encoding, and the app's hooks and `retries` apply. Delays, backoff, limits and
timeouts do not. A task runs on the submitter's thread where it can, so it sees the test's database transaction.
"""

import asyncio
import concurrent.futures
import contextvars
import dataclasses
import functools
import inspect
import logging
import math
import time
import types
from collections.abc import Callable
from typing import Any

from fdn.declarations import AppContents, shared_tasks
from fdn.errors import Cancelled, Error, NotFound
from fdn.messages.interceptors import FunctionRun
from fdn.messages.payloads import PLAIN
from fdn.receiving.on_threads import run_at_once
from fdn.runner.function_runner import Runner
from fdn.runner.run_hooks import call_with_hooks, wraps_async
from fdn.scopes.context import Context, scope_var
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.face.api import submit
from fdn.services.tasks.face.definition import TaskDefinition, definition_of
from fdn.services.tasks.face.retries import next_arguments
from fdn.services.tasks.face.task_methods import declaring_apps
from fdn.services.tasks.face.task_run import TaskRun
from fdn.services.tasks.requests import NewTask, TaskState
from fdn.services.tasks.value_encoding import choose_form
from fdn.sync.blocking import call_blocking
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration
from fdn.values.exception_reports import traceback_text
from fdn.values.imported_modules import imported
from fdn.values.type_notes import always_note

__all__ = ("EagerPort", "EagerTask")

_log = logging.getLogger(__name__)
_CLUSTER_HINT = "test this with fdn.testing.Cluster"


@dataclasses.dataclass(kw_only=True)
class EagerTask:
    """One submission under `eager_tasks`.

    Attributes:
        name: The task's name.
        id: The task's id.
        args: The positional arguments, as stored.
        kwargs: The keyword arguments, as stored.
        after_s: The requested delay in seconds, or 0.
        at: The requested start in seconds since 1970, or 0.
        priority: The task's priority.
        state: `succeeded` or `failed`. A workflow, or a task that no app of this process declares, stays `waiting`.
        attempts: The number of runs.
        result: The decoded result.
        error: The exception with which the task has failed, or None.
    """

    name: str
    id: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    after_s: float
    at: float
    priority: int
    state: TaskState = "waiting"
    attempts: int = 0
    result: Any = None
    error: Exception | None = None


class _EagerRun(TaskRun[Any]):
    task: EagerTask

    async def status(self) -> TaskState:
        return self.task.state

    async def _traceback(self) -> str:
        return traceback_text(self.task.error) if self.task.error and self.task.state == "failed" else ""

    async def cancel(self) -> bool:
        if self.task.state != "waiting":
            return False
        self.task.state = "cancelled"
        self.task.error = Cancelled(f"task {self.name} {self.id} was cancelled")
        return True

    async def result(self, timeout: Duration | None = None) -> Any:
        if self.task.error is not None:
            raise self.task.error
        if self.task.state != "succeeded":
            raise Error(f"{self.name} has not run: eager_tasks runs only this process's @app.task", hint=_CLUSTER_HINT)
        return self.task.result


class EagerPort(Port):
    """A `Port` that replaces the cluster: it takes all submissions of the process, and refuses every other request."""

    def __init__(self, propagates: bool) -> None:
        super().__init__()
        self.tasks: list[EagerTask] = []
        # Whether a task's error is raised to its submitter. Otherwise it is logged.
        self._propagates = propagates

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        raise Error(f"eager_tasks has no node for the request {name}", hint=_CLUSTER_HINT)

    async def sleep(self, seconds: float) -> None:
        pass  # no delay applies

    def wall(self) -> float:
        return time.time()

    @property
    def timeout_s(self) -> float:
        return math.inf

    def find(self, function: Callable[..., Any] | str, task_id: str) -> TaskRun[Any]:
        """Return the handle of the last submission with an id. An empty `function` matches all names."""
        name = function and definition_of(function)[0]
        for task in reversed(self.tasks):
            if task.id == task_id and name in ("", task.name):
                run = _EagerRun(self, task.name, task_id)
                run.task = task
                return run
        raise NotFound(
            f"no task has the id {task_id!r}",
            hint="eager_tasks knows only the submissions of its block",
            unknown_id=True,
        )

    def store(self, function: Callable[..., Any] | str, new: NewTask) -> TaskRun[Any]:
        """Record a submission, and run it. A known id runs again, because one block may span many tests."""
        run = _EagerRun(self, function, new.id)
        args, kwargs = PLAIN.decode(choose_form(new, True).packed)
        task = EagerTask(
            name=run.name,
            id=new.id,
            args=tuple(args),
            kwargs=kwargs,
            after_s=new.after_s,
            at=new.at,
            priority=new.priority or 0,
        )
        run.task = task
        self.tasks.append(task)
        # The last app of this process that has declared the name, or None.
        app = declaring_apps.get(run.name)
        definition = run._definition
        if definition is None or not (definition.app or definition.limits.queue_of):  # a name, or a stub
            definition = app and app.tasks.get(run.name)
        # A shared task belongs to no app, and uses the hooks of the newest one. `_newest` is a weak reference.
        if app is shared_tasks:
            app = AppContents._newest()
        if definition is not None and not definition.is_workflow:
            _off_loop(functools.partial(self._run, task, definition, new, Runner(app.interceptors if app else ())))
        return run

    def _run(self, task: EagerTask, definition: TaskDefinition, new: NewTask, runner: Runner) -> None:
        try:
            result = self._call(task, definition, new, runner)
            task.result = definition.signature.read_result(definition.signature.pack_result(result, always_note))
            task.state = "succeeded"
        except Exception as error:
            task.state = "failed"
            task.error = error
            if self._propagates:
                raise
            _log.exception("task %s %s failed", task.name, task.id)

    def _call(self, task: EagerTask, definition: TaskDefinition, new: NewTask, runner: Runner) -> Any:
        """Return the result of the first attempt that succeeds."""
        signature = definition.signature
        packed = signature.validated(signature.rebind(new.packed, new.parameters))
        submitted_at = time.time()
        while True:
            context = TaskContext(task.id, task.name, task.attempts + 1)
            context.priority = task.priority
            context.submitted_at = submitted_at
            context.start_at = task.at
            context._rule = rule = definition.retry_rule(task.attempts)
            task.attempts += 1
            values = signature.read_stored(packed)
            values |= {key: self._supply(kind, context, new) for key, kind in signature.supplied.items()}
            about = FunctionRun("task", task.name, task.id, task.attempts)
            # Store the values behind the properties that hooks read from `FunctionRun`.
            about._note(rule=rule, supplied=tuple(signature.supplied))
            call = (runner.hooks, about, definition.function, *signature.call_with(values))
            try:
                return _await_call(*call) if wraps_async(definition.function) else call_with_hooks(*call)
            except Exception as error:
                if not rule.should_retry(type(error)):
                    raise
                # A `RetryAfter` may give the next attempt other arguments.
                packed = next_arguments(definition, error, packed, always_note) or packed

    def _supply(self, kind: type, context: TaskContext, new: NewTask) -> object:
        """Return the value of a supplied parameter. A node parameter gets a stub that has only `submit`."""
        if kind is TaskContext:
            return context
        if kind is Context:
            return Context(
                node="eager",
                caller="eager",
                target=context.name,
                trace_id=new.trace[:16].hex(),
                span_id="",
                deadline_at=math.inf,
                headers=new.headers or {},
            )
        # Only the asyncio `Node` has an async `start`. The blocking node gets a blocking `submit`.
        if inspect.iscoroutinefunction(getattr(kind, "start", None)):
            return types.SimpleNamespace(submit=functools.partial(submit, self))
        return types.SimpleNamespace(submit=functools.partial(call_blocking, run_at_once, submit, self))


def _off_loop(work: Callable[[], None]) -> None:
    """Call `work` in a fresh context, on another thread if this thread runs an event loop.

    A thread with a running loop can use neither Django's ORM nor a second loop.
    """
    context = contextvars.Context()  # as on a node, only the trace and the headers follow a task
    context.run(scope_var.set, scope_var.get())
    if asyncio._get_running_loop() is None:
        context.run(work)
        return
    with concurrent.futures.ThreadPoolExecutor(1, "fdn-eager") as thread:
        thread.submit(context.run, work).result()


def _await_call(*call: Any) -> Any:
    """Run `call_with_hooks` with these arguments on an event loop, and block until it has its result."""

    async def run() -> Any:
        result = call_with_hooks(*call)
        return await result if inspect.isawaitable(result) else result

    if (bridge := imported("asgiref.sync")) is not None:  # it brings Django's queries back to this thread
        return bridge.async_to_sync(run)()
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # the thread keeps its own default loop
        return runner.run(run())
