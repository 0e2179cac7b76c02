"""Detection of workflow branches that await external work: a thread, a call, a socket or a shared lock.

Invariant: a workflow is never unloaded during such an await. No entry of the history ends it, so the leader would never
wake the workflow. A wrong "external" only keeps a pass running; a wrong "internal" loses the await.

asyncio does not reveal what will resolve a future. So the *awaiter* decides, which is the code of the innermost frame
outside the primitives of asyncio and anyio:

| `_Awaiter` | The await is external |
|---|---|
| `FLOW`: this package | never, because the history ends it |
| `APPLICATION`, or any task group | if it is for a thread, a foreign task, or a shared lock, event or queue |
| `LIBRARY`, or the rest of fdn | always |

A lock, event or queue is *shared* if a module or the closure of the workflow's function holds it. A branch inside the
`async with` of a shared lock keeps the pass running too, because the unloading would release that lock.

Only `fdn.services.workflows.suspended_tasks` reads the internals of asyncio and of the interpreter.
"""

import asyncio
import enum
import inspect
import types
from collections.abc import Callable, Container
from typing import Any, Final

from fdn.scopes.background import is_task
from fdn.services.workflows import suspended_tasks
from fdn.services.workflows.call_identity import closure_of
from fdn.services.workflows.deterministic_scheduler import Scheduler
from fdn.services.workflows.suspended_tasks import frames_of, module_of

__all__ = ("ExternalAwaitTracker",)

# The modules of asyncio's locks, events and queues, which code may share at module level.
_SHARED: Final = ("asyncio.locks", "asyncio.queues")
_PRIMITIVES: Final = (
    *(*_SHARED, "asyncio.tasks", "asyncio.taskgroups", "anyio.streams.memory", "anyio.abc._streams"),
    *("anyio._core._synchronization", "anyio._core._tasks", "anyio._core._eventloop"),
)
_ANYIO_PRIMITIVES: Final = ("Event.", "Lock.", "Semaphore.", "TaskGroup.", "CapacityLimiter.")
_Awaiter = enum.Enum("_Awaiter", "FLOW APPLICATION LIBRARY")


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
        scheduler.stepped = dict.fromkeys((body, *scheduler.tasks))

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

    def _is_branch(self, task: Any) -> bool:
        """Whether the application has started a task, or has a frame in it. A connection's reader is no branch."""
        is_started = task is self._body or (task in self._scheduler.tasks and self._is_app_code(task.starter))
        return is_started or any(self._is_app_code(frame.f_globals) for frame in frames_of(task))

    def _is_external(self, task: Any) -> bool:
        """Classify a task's await by the table in the module docstring."""
        future = suspended_tasks.future_of(task)
        if future is None or future in self._operations or not (frames := frames_of(task)):
            return False
        awaiter = _awaiter(frames, self._is_app_code)
        if awaiter is not _Awaiter.APPLICATION:
            return awaiter is _Awaiter.LIBRARY
        if module_of(frames[-1]) in _SHARED:
            return self._is_shared(frames[-1].f_locals.get("self"), frames)
        return any(map(self._is_foreign, suspended_tasks.pending_futures(future, frames[-1])))

    def _is_foreign(self, future: "asyncio.Future[Any]") -> bool:
        """Whether a future stands for a thread, or for a task outside this workflow."""
        if is_task(future):
            return future is not self._body and future not in self._scheduler.tasks
        return suspended_tasks.is_of_thread(future)

    def _holds_shared_lock(self, task: Any) -> bool:
        return any(self._is_shared(it, frames_of(task)) for it in suspended_tasks.entered_locks(task))

    def _is_shared(self, primitive: object, frames: list[types.FrameType]) -> bool:
        """Whether a lock, event or queue belongs to the workflow's closure, or to the module of one of `frames`."""
        named = [*closure_of(inspect.unwrap(self._function))]
        for frame in frames:
            if self._is_app_code(frame.f_globals):
                named += [frame.f_globals.get(it) for it in frame.f_code.co_names]
        in_modules = [it for frame in frames for it in frame.f_globals.values()]
        return any(it is primitive for it in (*named, *suspended_tasks.members_of(named), *in_modules))


def _awaiter(frames: list[types.FrameType], is_app_code: Callable[[dict[str, Any]], bool]) -> _Awaiter:
    """Return whose code awaits in a task with these frames, the outermost first."""
    caller = next((it for it in reversed(frames) if not _is_primitive(it)), None)
    if caller is not None and module_of(caller).startswith(__package__):
        return _Awaiter.FLOW
    if caller is None or is_app_code(caller.f_globals) or frames[-1].f_code.co_qualname.startswith("TaskGroup."):
        return _Awaiter.APPLICATION
    return _Awaiter.LIBRARY


def _is_primitive(frame: types.FrameType) -> bool:
    module = module_of(frame)
    return module in _PRIMITIVES or (
        module.startswith("anyio.") and frame.f_code.co_qualname.startswith(_ANYIO_PRIMITIVES)
    )
