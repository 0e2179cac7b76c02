"""Finds the branches of a workflow that await outside work: a thread, a call, a socket or a module's lock.

No entry of the history ends such an await, so the leader would never wake a workflow that was unloaded during it.

asyncio does not say who will resolve a future. So the code that awaits decides, which is the innermost frame outside
the primitives of asyncio and anyio:

| The frame belongs to | The branch awaits |
|---|---|
| `fdn.Flow` | the history |
| the application | another branch, unless it awaits a thread, a foreign task or a module's lock |
| the rest of fdn, or a library | outside work, unless it awaits a task group or a library's pause |

A library's event, queue or lock may also connect two branches. Such an await counts only for `PATIENCE_S`.
"""

import asyncio
import gc
import inspect
import os
import types
from collections.abc import Container, Iterator
from typing import Any, Final, NamedTuple

from fdn.services.workflows.scheduler import Scheduler

__all__ = ("PATIENCE_S", "OutsideAwait", "OutsideWork")

PATIENCE_S: Final = 300.0
_STANDARD_LIBRARY: Final = os.__file__.removesuffix("os.py")
_SHARED: Final = ("asyncio.locks", "asyncio.queues")
_PRIMITIVES: Final = (
    *(*_SHARED, "asyncio.tasks", "asyncio.taskgroups", "anyio.streams.memory", "anyio.abc._streams"),
    *("anyio._core._synchronization", "anyio._core._tasks", "anyio._core._eventloop"),
)
_ANYIO_PRIMITIVES: Final = ("Event.", "Lock.", "Semaphore.", "TaskGroup.", "CapacityLimiter.")
_SUSPENDABLE: Final = {
    types.CoroutineType: ("cr_frame", "cr_await"),
    types.AsyncGeneratorType: ("ag_frame", "ag_await"),
    types.GeneratorType: ("gi_frame", "gi_yieldfrom"),
}


class OutsideAwait(NamedTuple):
    """The function that awaits outside work, and the loop's time until which the await counts."""

    function: str
    until: float


class OutsideWork:
    """The awaits of one pass. Each is judged once, because a workflow may have thousands of waiting branches.

    Args:
        module: The module of the workflow's function. Its package is the application's, even if it is installed.
        operations: The futures that the operations of `fdn.Flow` wait for.
    """

    def __init__(self, module: str, scheduler: Scheduler, operations: Container[object]) -> None:
        self._package = module if module.startswith("fdn.") else module.partition(".")[0]
        self._scheduler = scheduler
        self._operations = operations
        self._judged: dict[object, OutsideAwait | None] = {}  # by the awaited future

    def longest(self, body: "asyncio.Task[Any]") -> OutsideAwait | None:
        """Return the await that counts for the longest time. Ask while the code is at rest."""
        tasks: list[Any] = [body, *self._scheduler.tasks]
        former, self._judged = self._judged, {}
        for task in tasks:
            if (future := task._fut_waiter) in former:
                self._judged[future] = former[future]
            elif future is not None and future not in self._operations and (task is body or self._is_branch(task)):
                self._judged[future] = self._judge(task, tasks)
        return max(filter(None, self._judged.values()), key=lambda it: it.until, default=None)

    def _is_branch(self, task: Any) -> bool:
        """Whether the application has started a task or runs in it. A connection's reader is no branch."""
        return self._is_own(task.starter) or any(self._is_own(frame.f_globals) for _, frame in _stack(task))

    def _judge(self, task: Any, tasks: list[Any]) -> OutsideAwait | None:
        frames = [frame for _, frame in _stack(task)]
        if not frames or _module(last := frames[-1]).startswith(__package__):
            return None
        caller = next((it for it in reversed(frames) if not _is_primitive(it)), None)
        if last.f_code is asyncio.sleep.__code__:  # only a pause inside a request of fdn is no timer of the workflow
            is_outside = (
                caller is not None and _module(caller).startswith("fdn.") and not self._is_own(caller.f_globals)
            )
        elif caller is not None and _module(caller).startswith(__package__):
            is_outside = False
        elif caller is None or self._is_own(caller.f_globals) or last.f_code.co_qualname.startswith("TaskGroup."):
            awaited = [task._fut_waiter, *(last.f_locals.values() if _module(last) == "asyncio.tasks" else ())]
            is_outside = self._has_foreign(awaited) or _is_locked_outside(last, caller, tasks)
        else:
            is_outside = True
        if not is_outside:
            return None
        patience_s = PATIENCE_S if _module(last) in _SHARED else float("inf")
        return OutsideAwait((caller or last).f_code.co_qualname, task.get_loop().time() + patience_s)

    def _has_foreign(self, awaited: Any) -> bool:
        """Whether a future, or one in a collection or a `gather`, stands for a thread or for another owner's task."""
        if isinstance(awaited, list | set):
            return any(map(self._has_foreign, awaited))
        if not isinstance(awaited, asyncio.Future) or awaited.done():
            return False
        if isinstance(awaited, asyncio.Task):
            return awaited not in self._scheduler.tasks
        callbacks = (callback for callback, _ in awaited._callbacks or ())
        is_thread = any(getattr(it, "__module__", "") == "asyncio.futures" for it in callbacks)  # by `wrap_future`
        return is_thread or self._has_foreign(getattr(awaited, "_children", None))

    def _is_own(self, names: dict[str, Any]) -> bool:
        """Whether the globals of a frame are those of one of the application's modules."""
        module, path = f"{names.get('__name__')}.", names.get("__file__") or ""
        is_installed = "site-packages" in path or "dist-packages" in path or path.startswith(_STANDARD_LIBRARY)
        return module.startswith(f"{self._package}.") or not (is_installed or module.startswith("fdn."))


def _stack(task: "asyncio.Task[Any]") -> Iterator[tuple[object, types.FrameType]]:
    """Yield the coroutines and generators of a suspended task with their frames, the outermost first."""
    awaited: object = task.get_coro()
    while awaited is not None:
        if (names := _SUSPENDABLE.get(type(awaited))) is None:  # a wrapper, as of `__await__` or `__anext__`
            awaited = next((it for it in gc.get_referents(awaited) if type(it) in _SUSPENDABLE), None)
            continue
        if (frame := getattr(awaited, names[0])) is not None:
            yield awaited, frame
        awaited = getattr(awaited, names[1])


def _module(frame: types.FrameType) -> str:
    return frame.f_globals.get("__name__") or ""


def _is_primitive(frame: types.FrameType) -> bool:
    module = _module(frame)
    return module in _PRIMITIVES or (
        module.startswith("anyio.") and frame.f_code.co_qualname.startswith(_ANYIO_PRIMITIVES)
    )


def _is_locked_outside(last: types.FrameType, caller: types.FrameType | None, tasks: list[Any]) -> bool:
    """Whether a frame awaits a lock or a semaphore of its module, and no other branch is inside its `async with`."""
    if caller is None or last.f_code.co_name != "acquire":
        return False
    lock = last.f_locals.get("self")
    if not any(it is lock for it in caller.f_globals.values()):
        return False
    others = (it for it in tasks if it._fut_waiter not in (getattr(lock, "_waiters", None) or ()))
    held = (it for task in others for coroutine, _ in _stack(task) for it in gc.get_referents(coroutine))
    return not any(inspect.ismethod(it) and it.__self__ is lock for it in held)
