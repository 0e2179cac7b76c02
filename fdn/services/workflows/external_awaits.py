"""Detection of workflow branches that await external work: a thread, a call, a socket or a shared lock.

No entry of the history ends such an await, so the leader would never wake a workflow that was unloaded during it. The
pass must therefore stay running.

asyncio does not reveal what will resolve a future. So an await is classified by the code that awaits, which is the
innermost frame outside the primitives of asyncio and anyio:

| The frame belongs to | The branch awaits |
|---|---|
| `fdn.Flow` | the history |
| the application | another branch, unless it awaits a thread, a foreign task or a shared lock, event or queue |
| the rest of fdn, or a library | external work, unless it awaits a task group |

A lock, event or queue is *shared* if a module or the closure of the workflow's function holds it. A branch inside the
`async with` of a shared lock keeps the pass running too, because the unloading would release that lock.
"""

import asyncio
import gc
import inspect
import itertools
import types
from collections.abc import Callable, Container, Iterator
from typing import Any, Final

from fdn.metrics.thread_frames import awaited_by
from fdn.scopes.background import is_task
from fdn.services.workflows.call_identity import closure_of
from fdn.services.workflows.deterministic_scheduler import Scheduler

__all__ = ("ExternalAwaitTracker",)

# The modules of asyncio's locks, events and queues, which code may share at module level.
_SHARED: Final = ("asyncio.locks", "asyncio.queues")
_PRIMITIVES: Final = (
    *(*_SHARED, "asyncio.tasks", "asyncio.taskgroups", "anyio.streams.memory", "anyio.abc._streams"),
    *("anyio._core._synchronization", "anyio._core._tasks", "anyio._core._eventloop"),
)
_ANYIO_PRIMITIVES: Final = ("Event.", "Lock.", "Semaphore.", "TaskGroup.", "CapacityLimiter.")
_SUSPENDABLE: Final[dict[type, str]] = {
    types.CoroutineType: "cr_frame",
    types.AsyncGeneratorType: "ag_frame",
    types.GeneratorType: "gi_frame",
}


class ExternalAwaitTracker:
    """Tracks the external awaits of one pass, which is one execution of the workflow's function.

    Only the tasks that have run since the last check are classified again, because thousands of branches may be
    waiting.

    Args:
        function: The workflow's function.
        body: The task that runs the workflow's function.
        scheduler: The pass's scheduler, which knows the other tasks.
        operations: The futures that the operations of `fdn.Flow` wait for.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        body: "asyncio.Task[Any]",
        scheduler: Scheduler,
        operations: Container[object],
    ) -> None:
        self._function = function
        self._scheduler = scheduler
        self._is_app_code = scheduler.is_app_code
        self._operations = operations
        self._body = body
        self._awaiting: set[object] = set()
        self._holding: set[object] = set()
        scheduler.stepped = dict.fromkeys(self._tasks())

    def is_awaiting(self) -> bool:
        """Return whether a branch awaits external work. Call it only while the workflow is idle."""
        stepped, self._scheduler.stepped = self._scheduler.stepped or {}, {}
        self._holding = self._holding - stepped.keys() | {*filter(self._holds_shared_lock, stepped)}
        # A `gather` may outlast its thread without waking its task, so the earlier awaits are classified again too.
        self._awaiting = {it for it in (*stepped, *self._awaiting) if self._is_external(it) and self._is_branch(it)}
        return bool(self._awaiting)

    def holds_lock(self) -> bool:
        """Return whether a branch holds a shared lock."""
        self.is_awaiting()
        return bool(self._holding)

    def _tasks(self) -> Iterator[Any]:
        return itertools.chain([self._body], self._scheduler.tasks)

    def _is_branch(self, task: Any) -> bool:
        """Whether the application has started a task, or has a frame in it.

        This excludes a connection's reader task.
        """
        is_started = task is self._body or (task in self._scheduler.tasks and self._is_app_code(task.starter))
        return is_started or any(self._is_app_code(frame.f_globals) for frame in _frames(task))

    def _is_external(self, task: Any) -> bool:
        """Classify a suspended task's await by the table in the module docstring."""
        # `_fut_waiter` is the future on which asyncio has suspended the task.
        if task._fut_waiter is None or task._fut_waiter in self._operations or _is_racing(task):
            return False
        frames = _frames(task)
        if not frames or _module(last := frames[-1]).startswith(__package__):
            return False
        caller = next((it for it in reversed(frames) if not _is_primitive(it)), None)
        if caller is not None and _module(caller).startswith(__package__):
            return False
        if not (
            caller is None or self._is_app_code(caller.f_globals) or last.f_code.co_qualname.startswith("TaskGroup.")
        ):
            return True
        if _module(last) in _SHARED:
            return self._is_shared(last.f_locals.get("self"), frames)
        # Functions such as `asyncio.wait` suspend on a helper future, and keep the awaited futures in their locals.
        awaited = [task._fut_waiter, *(last.f_locals.values() if _module(last) == "asyncio.tasks" else ())]
        return self._has_foreign(awaited)

    def _holds_shared_lock(self, task: Any) -> bool:
        entered = (it for coroutine in _coroutines(task) for it in _entered_by(coroutine))
        locks = [it for it in entered if isinstance(it, asyncio.Lock | asyncio.Semaphore)]
        return any(self._is_shared(it, _frames(task)) for it in locks)

    def _is_shared(self, primitive: object, frames: list[types.FrameType]) -> bool:
        """Whether a lock, event or queue belongs to the workflow's closure, or to the module of one of `frames`."""
        named = [*closure_of(inspect.unwrap(self._function))]
        for frame in frames:
            if self._is_app_code(frame.f_globals):
                named += [frame.f_globals.get(it) for it in frame.f_code.co_names]
        # `gc.get_referents` finds `settings.LOCK` and `LOCKS[name]` without running the code of a lazy object.
        members = gc.get_referents(*(it for it in named if type(it) is not types.FunctionType))
        inner = gc.get_referents(*(it for it in members if type(it) is dict))
        modules = (it for frame in frames for it in frame.f_globals.values())
        return id(primitive) in map(id, itertools.chain(named, members, inner, modules))

    def _has_foreign(self, awaited: Any) -> bool:
        """Whether a future stands for a thread, or for a task outside this workflow.

        Lists, sets and the children of a `gather` are searched too.
        """
        if isinstance(awaited, list | set):
            return any(map(self._has_foreign, awaited))
        if not asyncio.isfuture(awaited) or awaited.done():
            return False
        if is_task(awaited):
            return awaited is not self._body and awaited not in self._scheduler.tasks
        callbacks = (callback for callback, _ in awaited._callbacks or ())
        is_thread = any(getattr(it, "__module__", "") == "asyncio.futures" for it in callbacks)  # set by `wrap_future`
        return is_thread or self._has_foreign(getattr(awaited, "_children", None))


def _coroutines(task: "asyncio.Task[Any]") -> Iterator[object]:
    """Yield the coroutines and generators of a suspended task, the outermost first."""
    awaited: object = task.get_coro()
    while awaited is not None:
        if type(awaited) in _SUSPENDABLE:
            yield awaited
            awaited = awaited_by(awaited)
        else:  # a wrapper, as of `__await__` or `__anext__`
            awaited = next((it for it in gc.get_referents(awaited) if type(it) in _SUSPENDABLE), None)


def _frames(task: "asyncio.Task[Any]") -> list[types.FrameType]:
    return [frame for it in _coroutines(task) if (frame := getattr(it, _SUSPENDABLE[type(it)])) is not None]


def _is_racing(task: "asyncio.Task[Any]") -> bool:
    """Whether a task is inside `Flow.race`. This fast path for the commonest case avoids creating frame objects."""
    awaited: Any = task.get_coro()
    while type(awaited) is types.CoroutineType and awaited.__qualname__ != "Flow.race":
        awaited = awaited_by(awaited)
    return type(awaited) is types.CoroutineType


def _module(frame: types.FrameType) -> str:
    return frame.f_globals.get("__name__") or ""


def _is_primitive(frame: types.FrameType) -> bool:
    module = _module(frame)
    return module in _PRIMITIVES or (
        module.startswith("anyio.") and frame.f_code.co_qualname.startswith(_ANYIO_PRIMITIVES)
    )


def _entered_by(coroutine: object) -> Iterator[object]:
    """Yield the context managers whose `async with` a suspended coroutine is inside."""
    # Its stack keeps the bound `__aexit__`, or that function followed by the object.
    for before, kept in itertools.pairwise([None, *gc.get_referents(coroutine)]):
        if type(kept) is types.MethodType:
            yield kept.__self__
        elif type(before) is types.FunctionType and before is getattr(type(kept), "__aexit__", None):
            yield kept
