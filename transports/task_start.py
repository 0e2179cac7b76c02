"""Starts fdn's own tasks, so that each begins only after its starter has returned to the loop.

Much code relies on that order: it starts a task, and then stores it or fills its queue. A program may set
`asyncio.eager_task_factory` at any time, which runs the first step inside `create_task`. Tracers wrap the factory, so
fdn can neither recognise an eager factory nor bypass it. Under a program's factory, a task therefore checks whether it
runs too early, and then yields once.

`asyncio.run` ends by cancelling all tasks, and a node needs its own tasks to drain. So on a loop in
`before_cancel_all`, each task is *guarded*: that cancellation first calls the loop's function, which stops the nodes.

The module lies in this package because every layer needs it. The higher layers import it through
`fdn.scopes.background`.
"""

import asyncio
import contextvars
import functools
import sys
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeGuard

__all__ = ("as_future", "before_cancel_all", "child_run_var", "is_guarded", "is_internal", "is_task", "start_task")

before_cancel_all: dict[asyncio.AbstractEventLoop, Callable[[], None]] = {}
# The run of the supervised child that owns the running code; see `fdn.services.supervision.run_owner`.
child_run_var = contextvars.ContextVar[Any]("fdn_child_run", default=None)


def start_task[T](
    work: Coroutine[Any, Any, T],
    loop: asyncio.AbstractEventLoop | None = None,
    *,
    name: str | None = None,
    context: contextvars.Context | None = None,
) -> asyncio.Task[T]:
    """Do what `loop.create_task` does by default, under any task factory. None is the running loop.

    Without `context`, the task belongs to the node, even if a child's code starts it.
    """
    if context is None and child_run_var.get() is not None:
        context = contextvars.copy_context()
        context.run(child_run_var.set, None)
    if loop is None:
        loop = asyncio.get_running_loop()
    factory = loop.get_task_factory()
    if factory is None or getattr(factory, "__self__", None) is loop:  # fdn's own factories are lazy
        task = loop.create_task(work, name=name, context=context)
    else:
        task = _start_lazily(work, loop, name, context)
    task._fdn_internal = True  # type: ignore[attr-defined]
    if loop in before_cancel_all:
        # An attribute works under any task factory. The reference is weak, so that a task forms no cycle.
        task.cancel = functools.partial(_cancel_guarded, weakref.ref(task))  # type: ignore[method-assign]
    return task


def is_internal(task: asyncio.Task[Any]) -> bool:
    """Return whether `start_task` has started a task."""
    return hasattr(task, "_fdn_internal")


def is_guarded(task: asyncio.Task[Any]) -> bool:
    """Return whether `start_task` has started a task while its loop was in `before_cancel_all`."""
    return getattr(task.cancel, "func", None) is _cancel_guarded


def is_task(value: object) -> TypeGuard[asyncio.Task[Any]]:
    """Return whether a value is a task. nest_asyncio replaces `asyncio.Task`, so two such classes may exist."""
    return hasattr(value, "get_coro") and asyncio.isfuture(value)


def _cancel_guarded(reference: "weakref.ref[asyncio.Task[Any]]", msg: object = None) -> bool:
    if (task := reference()) is None:
        return False
    loop = task.get_loop()
    # A program that cancels tasks by itself may go on using its node.
    if not loop.is_running() and loop in before_cancel_all and sys._getframe(1).f_globals is vars(asyncio.runners):
        before_cancel_all[loop]()
    return type(task).cancel(task, msg)


def _start_lazily[T](
    work: Coroutine[Any, Any, T],
    loop: asyncio.AbstractEventLoop,
    name: str | None,
    context: contextvars.Context | None,
) -> asyncio.Task[T]:
    is_early = True

    async def lazily() -> T:
        if is_early:
            await asyncio.sleep(0)
        return await work

    wrapper: Any = lazily()
    wrapper.__qualname__ = getattr(work, "__qualname__", wrapper.__qualname__)  # tracers name their spans after it
    task: asyncio.Task[T] = loop.create_task(wrapper, name=name, context=context)
    is_early = False
    task.add_done_callback(lambda _: work.close())  # a task that is cancelled early has never awaited it
    return task


def as_future[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Do what `asyncio.ensure_future` does by default, under any task factory."""
    if asyncio.isfuture(work):
        return work
    return start_task(work if isinstance(work, Coroutine) else _awaited(work))


async def _awaited[T](work: Awaitable[T]) -> T:
    return await work
