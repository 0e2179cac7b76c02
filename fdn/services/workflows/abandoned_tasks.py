"""Forced termination of an unloaded workflow's tasks when their code swallows every cancellation.

A *pass* is one execution of a workflow's function. fdn *unloads* a pass by cancelling its asyncio tasks, as at a long
wait. Each later *operation*, a method of `fdn.Flow`, is refused with `CancelledError`.

A loop around a bare `except` swallows that error. No exception can end such a task. It also blocks the event loop,
because each operation raises without yielding. So `WorkflowPass.enter` suspends the task, and `abandon` marks it as
cancelled without resuming it. The task's awaiters, and the event loop's shutdown, can then proceed.
"""

import asyncio
import collections
import contextlib
import sys
from collections.abc import Iterable
from typing import Any, Final

__all__ = ("RefusedCalls", "abandon")

# After the unloading, a task that exceeds this number of operations, or this time, is swallowing its cancellation.
_REFUSALS_MAX: Final = 100
_REFUSALS_S_MAX: Final = 5.0


class RefusedCalls:
    """Counts the operations that the tasks of one pass call after its unloading. A clean-up calls only a few."""

    def __init__(self, began_at: float, tasks: "list[asyncio.Task[Any]]") -> None:
        self._began_at = began_at
        self._tasks = tasks
        self._counts = collections.Counter[object]()

    def add(self, task: "asyncio.Task[Any]", now: float) -> "list[asyncio.Task[Any]]":
        """Count one refused operation of the running task, and return the tasks that must be abandoned.

        - A task that loops is abandoned alone: after `_REFUSALS_MAX` operations, or at a repeated one when it is
          overdue.
        - A loop may also start a new task for each call. That shows as an overdue first operation, or as too many
          calling tasks. The loop's own task is unknown, so each task with a pending cancellation is abandoned too.
        """
        self._counts[task] += 1
        # Code that still handles an exception may be a slow clean-up, and so is never overdue.
        is_overdue = now - self._began_at > _REFUSALS_S_MAX and sys.exception() is None
        if self._counts[task] > (1 if is_overdue else _REFUSALS_MAX):
            return [task]
        if is_overdue or len(self._counts) > _REFUSALS_MAX * (1 + len(self._tasks)):
            return [task, *(it for it in self._tasks if it.cancelling())]
        return []


def abandon(tasks: Iterable[Any]) -> None:
    """Mark suspended tasks as cancelled, and close their coroutines. Call it outside any task."""
    tasks = [it for it in tasks if not it.done() and it._fut_waiter is not None and not it._fut_waiter.done()]
    for task in tasks:
        waiter = task._fut_waiter
        for callback, _ in waiter._callbacks or ():
            if getattr(callback, "__self__", None) is task:
                waiter.remove_done_callback(callback)
    # Such code also swallows `GeneratorExit`, and Python would print that error at each unloading.
    hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
    try:
        for task in tasks:
            # The base class's method marks the task as cancelled, without throwing into its coroutine.
            # That class is not `asyncio.Future` once nest_asyncio has replaced the latter.
            base: Any = next(it for it in type(task).__mro__ if it.__name__ == "Future")
            base.cancel(task)
            with contextlib.suppress(Exception, asyncio.CancelledError, BaseExceptionGroup):
                task.get_coro().close()
    finally:
        sys.unraisablehook = hook
