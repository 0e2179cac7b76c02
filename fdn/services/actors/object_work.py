"""The tasks, threads and timers that the object of a saved actor starts.

The tasks end with the object. A thread cannot be cancelled, but it has only that object, whose state is then not saved.
Ownership follows the tasks that the object's code creates. fdn's own tasks and their handlers own nothing for it.
"""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from typing import Any

from fdn.scopes.background import cancel
from fdn.services.actors.context import RunningCall, call_var
from fdn.transports.task_start import is_internal
from fdn.values.process_hooks import ProcessHooks

__all__ = ("ObjectWork", "watch_work")


class ObjectWork:
    """The work of one object.

    Attributes:
        main: The task that runs the current call.
        starting: The number of tasks that are being created. An eager task runs before it is in `tasks`.
        tasks: The unfinished tasks, each with the call that it stems from.
        others: For each thread, executor job or timer of the current call, a test of whether it may still run.
    """

    __slots__ = ("main", "others", "starting", "tasks")

    def __init__(self) -> None:
        self.main: asyncio.Task[Any] | None = None
        self.starting = 0
        self.tasks: dict[asyncio.Task[Any], RunningCall] = {}
        self.others: list[Callable[[], bool]] = []

    def outlives(self, call: RunningCall) -> bool:
        """Return whether the call that has just ended has left work running."""
        tasks = (task for task, origin in self.tasks.items() if origin is call)
        return any(not (it.done() or is_internal(it)) for it in tasks) or any(runs() for runs in self.others)

    def end(self) -> None:
        """Cancel the tasks."""
        cancel(*(it for it in self.tasks if not (it.cancelling() or is_internal(it))))


def watch_work(hooks: ProcessHooks) -> None:
    """Install the hooks that record the work of actors on the running loop."""
    loop = asyncio.get_running_loop()
    hooks.wrap_task_factory(loop, _create_task)
    hooks.wrap_method(loop, "run_in_executor", _run_in_executor)
    hooks.wrap_method(type(loop), "call_later", _call_later)  # on the class, to stay below the wrapper of workflows
    hooks.wrap_method(threading.Thread, "start", _start_thread)


def _own_call() -> RunningCall | None:
    """Return the call that the running code stems from, if that code belongs to the call's object."""
    if (call := call_var.get()) is None or (work := call.work) is None or asyncio._get_running_loop() is None:
        return None
    task = asyncio.current_task()
    is_own_task = task is not None and task in work.tasks and not is_internal(task)
    return call if is_own_task or work.starting or (call.is_open and task is work.main) else None


def _create_task(factory: "Callable[..., asyncio.Task[Any]]", *arguments: Any, **options: Any) -> "asyncio.Task[Any]":
    if (call := _own_call()) is None or (work := call.work) is None:
        return factory(*arguments, **options)
    context: contextvars.Context | None = options.get("context")
    if context is not None and call_var not in context:  # the program has detached the task
        return factory(*arguments, **options)
    work.starting += 1
    try:
        task = factory(*arguments, **options)
    finally:
        work.starting -= 1
    if task not in work.tasks:  # a chain of task factories may hold two of these
        work.tasks[task] = call
        task.add_done_callback(work.tasks.pop)
    return task


def _run_in_executor(run_in_executor: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    if (call := _own_call()) is None or call.work is None or not call.is_open:
        return run_in_executor(*arguments, **options)
    count = len(call.work.others)
    future = run_in_executor(*arguments, **options)
    # This replaces a new thread of the executor, which outlives the job. A cancelled job may still run.
    call.work.others[count:] = [lambda: future.cancelled() or not future.done()]
    return future


def _call_later(call_later: Callable[..., Any], loop: Any, delay: float, *arguments: Any, **options: Any) -> Any:
    timer = call_later(loop, delay, *arguments, **options)
    if (call := _own_call()) is not None and call.work is not None and call.is_open and not options:
        due_at = loop.time() + delay
        call.work.others.append(lambda: not timer.cancelled() and (delay <= 0 or loop.time() <= due_at))
    return timer


def _start_thread(start: Callable[[threading.Thread], None], thread: threading.Thread) -> None:
    start(thread)
    if (call := _own_call()) is not None and call.work is not None and call.is_open:
        call.work.others.append(thread.is_alive)
