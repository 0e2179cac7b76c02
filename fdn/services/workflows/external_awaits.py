"""Detection of workflow branches that await external work: a thread, a call, a socket or a module-level lock.

No entry of the history ends such an await, so the leader would never wake a workflow that was unloaded during it. The
pass must therefore stay running.

asyncio does not reveal what will resolve a future. So an await is classified by the code that awaits, which is the
innermost frame outside the primitives of asyncio and anyio:

| The frame belongs to | The branch awaits |
|---|---|
| `fdn.Flow` | the history |
| the application | another branch, unless it awaits a thread, a foreign task or a module-level lock |
| the rest of fdn, or a library | external work, unless it awaits a task group or a library's sleep |

A library's event, queue or lock may also connect two branches. Such an await counts as external only for
`EXTERNAL_AWAIT_S_MAX`, as does one for a module-level lock. A module-level event or queue may never fire. So it causes
a warning at once, and does not keep the workflow's slot.
"""

import asyncio
import gc
import itertools
import math
import os
import types
from collections.abc import Container, Iterator
from typing import Any, Final, NamedTuple

from fdn.metrics.thread_frames import awaited_by
from fdn.scopes.background import is_task
from fdn.services.workflows.deterministic_scheduler import Scheduler

__all__ = ("EXTERNAL_AWAIT_S_MAX", "ExternalAwait", "ExternalAwaitTracker")

EXTERNAL_AWAIT_S_MAX: Final = 300.0
_STANDARD_LIBRARY: Final = os.__file__.removesuffix("os.py")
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


class ExternalAwait(NamedTuple):
    """One external await: the awaiting function's name, and the loop time until which it counts as external."""

    function: str
    until: float


class ExternalAwaitTracker:
    """Tracks the external awaits of one pass, which is one execution of the workflow's function.

    Only the tasks that have run since the last check are classified again, because thousands of branches may be
    waiting.

    Args:
        module: The module of the workflow's function. Its package counts as application code, even if it is installed.
        body: The task that runs the workflow's function.
        scheduler: The pass's scheduler, which knows the other tasks.
        operations: The futures that the operations of `fdn.Flow` wait for.
    """

    def __init__(
        self, module: str, body: "asyncio.Task[Any]", scheduler: Scheduler, operations: Container[object]
    ) -> None:
        # A workflow inside fdn counts only its own module as application code.
        self._package = module if module.startswith("fdn.") else module.partition(".")[0]
        self._scheduler = scheduler
        self._operations = operations
        self._body = body
        self._found: dict[object, ExternalAwait] = {}  # by task
        scheduler.stepped = dict.fromkeys(self._tasks())

    def longest(self) -> ExternalAwait | None:
        """Return the external await with the latest `until`, or None. Call it only while the workflow is idle."""
        stepped, self._scheduler.stepped = self._scheduler.stepped or {}, {}
        # A `gather` may outlast its thread without waking its task, so awaits without a limit are classified again too.
        for task in [*stepped, *(task for task, it in self._found.items() if it.until == math.inf)]:
            self._found.pop(task, None)
            if (found := self._classify(task)) is not None and self._is_branch(task):
                self._found[task] = found
        return max(self._found.values(), key=lambda it: it.until, default=None)

    def _tasks(self) -> Iterator[Any]:
        return itertools.chain([self._body], self._scheduler.tasks)

    def _is_branch(self, task: Any) -> bool:
        """Whether the application has started a task, or has a frame in it.

        This excludes a connection's reader task.
        """
        is_started = task is self._body or (task in self._scheduler.tasks and self._is_app_code(task.starter))
        return is_started or any(self._is_app_code(frame.f_globals) for _, frame in _stack(task))

    def _classify(self, task: Any) -> ExternalAwait | None:
        """Classify a suspended task's await by the table in the module docstring. Return None unless it is external."""
        # `_fut_waiter` is the future on which asyncio has suspended the task.
        if task._fut_waiter is None or task._fut_waiter in self._operations or _is_racing(task):
            return None
        frames = [frame for _, frame in _stack(task)]
        if not frames or _module(last := frames[-1]).startswith(__package__):
            return None
        limit_s = EXTERNAL_AWAIT_S_MAX if _module(last) in _SHARED else math.inf
        caller = next((it for it in reversed(frames) if not _is_primitive(it)), None)
        # A sleep is external only inside one of fdn's own requests. Any other sleep is a timer of the workflow.
        if last.f_code is asyncio.sleep.__code__:
            is_external = (
                caller is not None and _module(caller).startswith("fdn.") and not self._is_app_code(caller.f_globals)
            )
        elif caller is not None and _module(caller).startswith(__package__):
            is_external = False
        elif caller is None or self._is_app_code(caller.f_globals) or last.f_code.co_qualname.startswith("TaskGroup."):
            # Functions such as `asyncio.wait` suspend on a helper future, and keep the awaited futures in their locals.
            awaited = [task._fut_waiter, *(last.f_locals.values() if _module(last) == "asyncio.tasks" else ())]
            is_external = self._has_foreign(awaited)
            if caller is not None and _module(last) in _SHARED:
                is_external = _is_module_level(last.f_locals.get("self"), caller, self._tasks())
                # `acquire` marks a lock or a semaphore. For an event or a queue, the limit is over at once.
                limit_s = EXTERNAL_AWAIT_S_MAX if last.f_code.co_name == "acquire" else 0.0
        else:
            is_external = True
        if not is_external:
            return None
        return ExternalAwait((caller or last).f_code.co_qualname, task.get_loop().time() + limit_s)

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

    def _is_app_code(self, names: dict[str, Any]) -> bool:
        """Whether the globals of a frame are those of one of the application's modules."""
        module, path = f"{names.get('__name__')}.", names.get("__file__") or ""
        is_installed = "site-packages" in path or "dist-packages" in path or path.startswith(_STANDARD_LIBRARY)
        return module.startswith(f"{self._package}.") or not (is_installed or module.startswith("fdn."))


def _stack(task: "asyncio.Task[Any]") -> Iterator[tuple[object, types.FrameType]]:
    """Yield the coroutines and generators of a suspended task with their frames, the outermost first."""
    awaited: object = task.get_coro()
    while awaited is not None:
        if (frame_name := _SUSPENDABLE.get(type(awaited))) is None:  # a wrapper, as of `__await__` or `__anext__`
            awaited = next((it for it in gc.get_referents(awaited) if type(it) in _SUSPENDABLE), None)
            continue
        if (frame := getattr(awaited, frame_name)) is not None:
            yield awaited, frame
        awaited = awaited_by(awaited)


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


def _is_module_level(primitive: object, caller: types.FrameType, tasks: Iterator[Any]) -> bool:
    """Whether a lock, event or queue is module-level, and no other branch is inside its `async with`."""
    # `gc.get_referents` finds `settings.LOCK` and `LOCKS[name]` without running the code of a lazy object.
    named = [caller.f_globals.get(it) for it in caller.f_code.co_names]
    members = gc.get_referents(*(it for it in named if type(it) is not types.FunctionType))
    inner = gc.get_referents(*(it for it in members if type(it) is dict))
    if id(primitive) not in map(id, itertools.chain(caller.f_globals.values(), members, inner)):
        return False
    waiters = set(getattr(primitive, "_waiters", None) or ())
    others = (it for it in tasks if it._fut_waiter not in waiters)
    held = (it for task in others for coroutine, _ in _stack(task) for it in _entered_by(coroutine))
    return not any(it is primitive for it in held)


def _entered_by(coroutine: object) -> Iterator[object]:
    """Yield the context managers whose `async with` a suspended coroutine is inside."""
    # Its stack keeps the bound `__aexit__`, or that function followed by the object.
    for before, kept in itertools.pairwise([None, *gc.get_referents(coroutine)]):
        if type(kept) is types.MethodType:
            yield kept.__self__
        elif type(before) is types.FunctionType and before is getattr(type(kept), "__aexit__", None):
            yield kept
