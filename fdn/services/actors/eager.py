"""Tasks that take their first step at once, like the eager tasks of Python 3.12, on every supported version."""

import asyncio
import contextvars
from collections.abc import Coroutine, Generator
from typing import Any

__all__ = ("start_eagerly",)


class _BegunWork(Coroutine[Any, Any, None]):
    """What a task steps in place of a coroutine whose first step has run outside the task."""

    __slots__ = ("is_handed_over", "waits_for", "work")

    def __init__(self) -> None:
        self.work: Coroutine[Any, Any, None] | None = None  # None if the first step was the last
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
            return self.send(None)  # a task passes its cancellation on to the future that it waits for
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
        return getattr(self.work, name)  # `cr_frame` and its like, for stack dumps


def start_eagerly(
    work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop, context: contextvars.Context
) -> "asyncio.Task[None] | None":
    """Run `work` as a new task until it waits. Returns that task, or None if `work` has ended. Call it in a task."""
    begun, caller = _BegunWork(), asyncio.current_task(loop)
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
    """Set the flag that `await` raises on a future, and that the task lowers. While it is up, others cannot wait."""
    if future is not None:
        future._asyncio_future_blocking = is_awaited
