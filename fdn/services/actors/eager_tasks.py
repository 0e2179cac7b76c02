"""Eager tasks, which run their first step at once as in Python 3.12, on every supported Python version.

An actor's turn that never suspends thus finishes without a loop iteration.
"""

import asyncio
import contextvars
from collections.abc import Coroutine, Generator
from typing import Any

__all__ = ("start_eagerly",)


class _StartedCoroutine(Coroutine[Any, Any, None]):
    """A proxy for a coroutine whose first step has already run outside its task.

    At the task's first step, the proxy yields the future on which the coroutine is suspended. After that, it delegates
    to the coroutine.
    """

    __slots__ = ("is_handed_over", "waits_for", "work")

    def __init__(self) -> None:
        self.work: Coroutine[Any, Any, None] | None = None  # None if the coroutine has ended in its first step
        self.waits_for: Any = None
        self.is_handed_over = False

    def send(self, value: Any) -> Any:
        if self.work is None:
            raise StopIteration
        if self.is_handed_over:
            return self.work.send(value)
        self.is_handed_over = True
        _mark_awaited(self.waits_for, True)
        return self.waits_for

    def throw(self, *error: Any) -> Any:
        if self.work is None:
            raise StopIteration
        if not self.is_handed_over and self.waits_for is not None and self.waits_for.cancel():
            return self.send(None)  # as a task does, pass the cancellation on to the awaited future
        self.is_handed_over = True
        return self.work.throw(*error)

    def close(self) -> None:
        if self.work is not None:
            self.work.close()

    def __await__(self) -> Generator[Any, Any, None]:
        raise NotImplementedError

    @property
    def __wrapped__(self) -> Coroutine[Any, Any, None] | None:
        return self.work

    def __getattr__(self, name: str) -> Any:
        return getattr(self.work, name)  # `cr_frame` and similar attributes, for stack dumps


def start_eagerly(
    work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop, context: contextvars.Context
) -> "asyncio.Task[None] | None":
    """Run `work` as a new task until it suspends. Return that task, or None if `work` has ended.

    Call it from inside a task.
    """
    begun, caller = _StartedCoroutine(), asyncio.current_task(loop)
    assert caller is not None
    task = asyncio.Task(begun, loop=loop, name="fdn-actor-turn", context=context)
    asyncio._leave_task(loop, caller)
    asyncio._enter_task(loop, task)  # `asyncio.timeout` and `TaskGroup` bind to the current task
    try:
        begun.waits_for = context.run(work.send, None)
    except StopIteration:
        return None
    finally:
        asyncio._leave_task(loop, task)
        asyncio._enter_task(loop, caller)
    begun.work = work
    _mark_awaited(begun.waits_for, False)
    return task


def _mark_awaited(future: Any, is_awaited: bool) -> None:
    """Set `_asyncio_future_blocking`, the flag that `await` sets on a future and that the task then clears.

    While the flag is set, no other task can await the future.
    """
    if future is not None:
        future._asyncio_future_blocking = is_awaited
