"""Runs the functions of a workflow's steps: on the event loop, on shared threads, or in shared worker processes."""

import asyncio
import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from fdn.errors import BadRequest, DeadlineExceeded
from fdn.messages.payloads import is_async_handler
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.definition import TaskDefinition, define_task
from fdn.services.tasks.execution import TaskExecutor
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.signature import TaskSignature
from fdn.values.units import format_duration

if TYPE_CHECKING:
    from fdn.workers.pool import WorkerPool

__all__ = ("StepWorkers", "define_step", "step_signature")


def define_step(function: Callable[..., Any], name: str, **options: Any) -> TaskDefinition:
    """Check the options of a step, which are those of a task.

    Raises:
        BadRequest: `function` cannot be called, or has no name.
        ConfigError: An option is invalid.
    """
    if not callable(function):
        if inspect.iscoroutine(function):
            function.close()
        raise BadRequest(f"{function!r:.80} is not a function", hint="write flow.step(charge, user), without a call")
    name = name or getattr(function, "__name__", "").strip("<>")
    if not name:
        raise BadRequest(f"{function!r:.80} has no name", hint="pass name= to flow.step")
    checked = define_task(lambda: None, name=name, **options)
    return TaskDefinition(**vars(checked) | {"function": function})


@functools.lru_cache(maxsize=1024)
def step_signature(name: str, function: Callable[..., Any]) -> TaskSignature:
    """Return the signature of a step's function. A built-in function takes any arguments."""
    is_plain = inspect.isfunction(function) or inspect.ismethod(function)
    return TaskSignature(name, function if is_plain else lambda *args, **kwargs: None)


class _StepExecutor(TaskExecutor):
    """Calls one step on workers that belong to its workflow."""

    def __init__(self, definition: TaskDefinition, settings: TaskSettings, pool: "WorkerPool | None") -> None:
        super().__init__(definition, settings)
        self._pool = pool

    async def _in_process(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        limit = asyncio.timeout(self._definition.pool.timeout)
        try:
            async with limit:
                return await self._workers().apply(self._definition.function, args, kwargs)
        except TimeoutError:
            if limit.expired():
                raise self._late() from None
            raise

    def _late(self) -> DeadlineExceeded:
        name, limit = self._definition.name, format_duration(self._definition.pool.timeout or 0)
        return DeadlineExceeded(f"step {name} has passed its timeout of {limit}", hint="raise timeout=")


class StepWorkers:
    """The threads and worker processes of one workflow name on this node. They start at their first use."""

    def __init__(self, workflow: TaskDefinition, settings: TaskSettings) -> None:
        self._workflow, self._settings = workflow, settings
        self._pools: dict[int, tuple[WorkerPool, asyncio.Semaphore]] = {}  # by number of processes

    async def call(
        self, step: TaskDefinition, args: tuple[Any, ...], kwargs: dict[str, Any], context: TaskContext
    ) -> Any:
        """Return a step's result, or raise its error. The timeout begins when a worker is free."""
        on_timeout = functools.partial(setattr, context, "is_cancelled", True)
        processes, threads = step.pool.processes, self._settings.threads
        if not processes and is_async_handler(step.function):
            return await _StepExecutor(step, self._settings, None).call(args, kwargs, on_timeout)
        if processes not in self._pools:
            from fdn.workers.pool import WorkerPool

            size: dict[str, Any] = {"processes": processes} if processes else {"threads": 2 * threads}
            pool = WorkerPool(step.function, name=self._workflow.name, **size)
            self._pools[processes] = pool, asyncio.Semaphore(processes or threads)
        pool, slots = self._pools[processes]
        async with slots:
            return await _StepExecutor(step, self._settings, pool).call(args, kwargs, on_timeout)

    async def close(self) -> None:
        """End the workers."""
        await asyncio.gather(*(pool.close() for pool, _ in self._pools.values()))
