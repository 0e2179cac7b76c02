"""A deterministic scheduler for one workflow: a private queue of ready callbacks inside the node's event loop.

A *pass* is one execution of the workflow's function. An *outcome* is the result or the error of one of its operations.
The workflow is *idle* exactly when this queue is empty. A pass delivers an outcome only then, which makes the order of
its branches repeatable. A *frozen* workflow waits in the node's cache, and must run no callback.

The tasks and futures of a workflow still belong to the node's loop, so its code may await a call, a thread or a
module-level lock. While a workflow is loaded, `_LoopRouter` patches the loop, and routes each callback by the
`owner_var` in its context.
"""

import asyncio
import collections
import contextvars
import functools
import inspect
import itertools
import operator
import os
import sys
import types
import weakref
import zlib
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from fdn.scopes.background import is_task, start_task
from fdn.services.tasks.decisions.workflow_retries import WAIT_FOR_TASKS
from fdn.services.workflows.as_completed_order import rank_in_as_completed
from fdn.services.workflows.history_cursor import FlowCursor
from fdn.services.workflows.timer_replay import OnOwn, ReplayedTimers

__all__ = ("Scheduler", "owner_var")

_T = TypeVar("_T")
_SLICE: Final = 200  # callbacks per iteration of the node's loop
# Code that busy-waits for a step never becomes idle. Past either limit, it gets its outcomes while it spins.
_YIELDS_MAX: Final = 100_000
_CALLBACKS_MAX: Final = 2_000_000
# The modules that set the timers of `sleep`, `wait`, `wait_for`, `as_completed` and `timeout`. A library's other timers
# are not replayed, because they may serve several callers.
_TIMER_MODULES: Final = frozenset({"asyncio.futures", "asyncio.tasks", "asyncio.timeouts"})
# These start tasks and set timers on behalf of their caller.
_STARTING_MODULES: Final = (
    "asyncio.",
    "anyio.",
    "async_timeout",
    "contextlib",
    "fdn.transports.task_start",
    __package__,
)
_STANDARD_LIBRARY: Final = os.__file__.removesuffix("os.py")

# The scheduler of the running workflow code. It is None inside a step's function.
owner_var: "contextvars.ContextVar[Scheduler | None]" = contextvars.ContextVar("fdn_flow_owner", default=None)


class _NumberedTask(asyncio.Task[_T]):
    """A task with a deterministic hash, so that sets such as those of `asyncio.wait` keep their order in a replay."""

    starter: dict[str, Any]  # the globals of the code that has started the task
    parent: "asyncio.Task[Any] | None" = None  # the task that has started this one
    handled: BaseException | None = None  # the error that the code was handling when it started the task

    def __init__(self, coroutine: Coroutine[Any, Any, _T], number: int, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


class Scheduler:
    """Runs the callbacks of one pass through a workflow's code, in FIFO order.

    Args:
        workflow_id: Seeds the tasks' hashes, so that they differ between workflows.
        history: Holds the stored timers.
        on_idle: Called when no callback is ready. It delivers one outcome to the code, or returns False.
        on_own_timer: See `ReplayedTimers`.

    Attributes:
        package: The package of the workflow's function. It counts as application code, even if it is installed.
        has_wait_for_tasks: Whether the history was begun on Python 3.11, whose `wait_for` started a task.
        outer_error: The error that the program handles around the event loop, which all code sees.
        is_busy: Whether the code has not become idle since the last `wake`.
        is_in_turn: Whether the running code was woken by an outcome of the history, and not by a timer or external
            work.
        tasks: The tasks that the workflow's code has started.
        stepped: Collects the tasks that have run, unless it is None.
        on_frozen: While it is set, it is called in place of any callback of the workflow.
    """

    def __init__(self, workflow_id: str, history: FlowCursor, on_idle: Callable[[], bool], on_own_timer: OnOwn) -> None:
        self._loop = asyncio.get_running_loop()
        self._on_idle = on_idle
        self._context = contextvars.Context()
        self._numbers = itertools.count(zlib.crc32(workflow_id.encode(errors="replace")))
        self._ready: collections.deque[asyncio.Handle] = collections.deque()
        # The first callbacks of the tasks of `as_completed`, with their sort keys, until they are queued in order.
        self._unordered: list[tuple[list[bytes], asyncio.Handle]] = []
        # The context of the running callback; None between two slices.
        self._running: contextvars.Context | None = None
        self._next_slice: asyncio.Handle | None = None
        # The calls of `sleep(0)`, and the callbacks, since the code was last idle.
        self._yields = 0
        self._callbacks = 0
        self.timers = ReplayedTimers(history, self.wake, on_own_timer)
        self.package = ""
        self.has_wait_for_tasks = WAIT_FOR_TASKS in history.head.timers
        self.tasks: weakref.WeakSet[asyncio.Task[Any]] | tuple[()] = ()  # most workflows start none
        self.outer_error = sys.exception()
        self.is_busy = False
        self.is_in_turn = True  # each pass repeats the function's start too
        self.stepped: dict[asyncio.Task[Any], None] | None = None
        self.on_frozen: Callable[[], None] | None = None
        # None once the scheduler is closed.
        self.router: _LoopRouter | None = _LoopRouter.join(self._loop)

    @property
    def is_spinning(self) -> bool:
        """Whether the code has run for so long without a break that it is treated as idle."""
        return self._yields > _YIELDS_MAX or self._callbacks > _CALLBACKS_MAX

    @property
    def is_drained(self) -> bool:
        """Whether the code becomes idle when the running callback ends."""
        return not (self._ready or self._unordered or self.timers.has_work)

    def spawn(self, work: Coroutine[Any, Any, _T]) -> "asyncio.Task[_T]":
        """Start a task of the workflow."""
        context = contextvars.copy_context()
        context.run(owner_var.set, self)
        return self._loop.create_task(work, context=context)

    def handled_error(self) -> BaseException | None:
        """Return the error whose `except` or `finally` block runs the calling code, or has started its task."""
        if (error := sys.exception()) is not None and error is not self.outer_error:
            return error
        return getattr(asyncio.current_task(self._loop), "handled", None) if self.tasks else None

    def is_app_code(self, names: dict[str, Any]) -> bool:
        """Return whether the globals of a frame are those of one of the application's modules."""
        module, path = f"{names.get('__name__')}.", names.get("__file__") or ""
        is_installed = "site-packages" in path or "dist-packages" in path or path.startswith(_STANDARD_LIBRARY)
        return module.startswith(f"{self.package}.") or not (is_installed or module.startswith("fdn."))

    def wake(self) -> None:
        """Run the ready callbacks soon, and then call `on_idle`."""
        self.is_busy = True
        self._schedule_slice()

    def run_now(self) -> None:
        """Run the ready callbacks inside the calling task, which saves two loop iterations for each outcome."""
        if (self.is_busy or self._next_slice is not None) and (caller := asyncio.current_task(self._loop)) is not None:
            if self._next_slice is not None:
                self._next_slice.cancel()
            # asyncio runs no task while another one is current, so the caller stops being current for this slice.
            asyncio._leave_task(self._loop, caller)
            try:
                self._context.run(self._run_slice)
            finally:
                asyncio._enter_task(self._loop, caller)

    def close(self) -> None:
        """Hand the remaining callbacks, and all later ones, to the node's loop."""
        self.timers.close()
        # A frozen task has been woken. Its cancellation must reach it before the queued callback does.
        if self.on_frozen is not None and self._ready:
            held = [*self._ready]
            self._ready.clear()

            # As `on_idle`, it runs after the callbacks of the cancellation, and then completes the closing.
            def release() -> bool:
                self._ready.extend(held)
                self.close()
                return False

            self.on_frozen, self._on_idle = None, release
            self.wake()
        elif self.router is not None:
            self.router.leave()
            self.router = self.on_frozen = self.stepped = None
            # `bool()` returns False: no further outcome is delivered.
            self._on_idle = bool
            for handle in self._ready:
                self._loop.call_soon(_run, handle, context=self._context)
            self._ready.clear()

    def call_soon(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> asyncio.Handle:
        """Queue a callback."""
        self._ready.append(handle := asyncio.Handle(callback, args, self._loop, context))
        if self._running is None:
            self.wake()
        elif context is self._running and not args:  # `asyncio.sleep(0)`
            self._yields += 1
        return handle

    def create_task(self, coroutine: Coroutine[Any, Any, _T], options: dict[str, Any]) -> "asyncio.Task[_T]":
        """Return a new task of the workflow."""
        task = _NumberedTask(coroutine, next(self._numbers), loop=self._loop, **options)
        if self._running is not None:
            self.tasks = self.tasks or weakref.WeakSet()
            self.tasks.add(task)
            task.starter = _caller(3)  # skip this method and `_LoopRouter._route_task`
            task.parent = asyncio.current_task(self._loop)
            task.handled = self.handled_error()
        if self._running is not None and (rank := rank_in_as_completed(coroutine)) is not None:
            # Creating the task has just queued its first callback.
            self._unordered.append((rank, self._ready.pop()))
        return task

    def _schedule_slice(self) -> None:
        if self._next_slice is None and self.router is not None:
            self._next_slice = self.router.call_soon(self._run_slice, context=self._context)

    def _run_slice(self) -> None:
        try:
            if self.on_frozen is not None:
                self.on_frozen()
            elif self.router is not None:
                self._run_ready()
        finally:
            self._next_slice = self._running = None
            if (self._ready or self.is_busy) and self.on_frozen is None:
                self._schedule_slice()

    def _run_ready(self) -> None:
        ready = self._ready
        for _ in range(_SLICE):
            if not ready:
                self._yields = self._callbacks = 0
                self._running = self._context
                self.is_in_turn = False
                if not self._on_idle():
                    self.is_busy = False
                    return
                continue
            handle = ready.popleft()
            self._running = handle._context  # type: ignore[attr-defined]
            self._callbacks += 1
            if self.stepped is not None:
                task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
                if is_task(task):
                    self.stepped[task] = None
            _run(handle)
            if self._unordered:
                ready.extend(it for _, it in sorted(self._unordered, key=operator.itemgetter(0)))
                self._unordered.clear()
        if self.is_spinning:
            self.is_busy = self._on_idle()


class _LoopRouter:
    """Patches five methods of an event loop, to route callbacks, tasks and timers to their workflow's scheduler.

    All schedulers on one loop share one router. The last one to leave removes the patch.
    """

    def __init__(self, loop: Any) -> None:
        self._loop = loop
        self._users = 0
        self.call_soon = loop.call_soon
        self._call_soon_threadsafe = loop.call_soon_threadsafe
        self._create_task = loop.create_task
        self._routes = {
            "call_soon": self._route_callback,
            "call_soon_threadsafe": self._route_threadsafe,
            "create_task": self._route_task,
            "call_at": functools.partial(self._route_timer, loop.call_at, loop.time),
            # `float()` returns 0.0, which means no delay for `call_later`.
            "call_later": functools.partial(self._route_timer, loop.call_later, float),
        }
        # Earlier patches of these methods on the loop, which `leave` restores.
        self._shadowed = {name: vars(loop)[name] for name in self._routes if name in vars(loop)}
        vars(loop).update(self._routes)

    @classmethod
    def join(cls, loop: asyncio.AbstractEventLoop) -> "_LoopRouter":
        found = getattr(loop.call_soon, "__self__", None)
        router = found if isinstance(found, cls) else cls(loop)
        router._users += 1
        return router

    def leave(self) -> None:
        self._users -= 1
        attributes = vars(self._loop)
        # Do not restore the methods if something else, such as a tracer, has wrapped them since.
        if not self._users and self._routes.items() <= attributes.items():
            for name in self._routes:
                del attributes[name]
            attributes.update(self._shadowed)

    def _route_callback(self, callback: Any, *args: Any, context: contextvars.Context | None = None) -> Any:
        owner = owner_var.get() if context is None else context.get(owner_var)
        if owner is None or owner.router is not self:
            return self.call_soon(callback, *args, context=context)
        return owner.call_soon(callback, args, context)

    def _route_threadsafe(self, callback: Any, *args: Any, context: contextvars.Context | None = None) -> Any:
        """Route a call from the loop's own thread too, because the loop closes abandoned async generators this way."""
        owner = owner_var.get()
        if owner is None or owner.router is not self or asyncio._get_running_loop() is not self._loop:
            return self._call_soon_threadsafe(callback, *args, context=context)
        return self._route_callback(callback, *args, context=context)

    def _route_timer(
        self, set_timer: Any, zero: Callable[[], float], time: float, callback: Any, *args: Any, context: Any = None
    ) -> Any:
        """Route `call_at` or `call_later`. `zero` returns the value of `time` that means no delay."""
        owner = owner_var.get() if context is None else context.get(owner_var)
        if owner is None or owner.router is not self:
            return set_timer(time, callback, *args, context=context)
        is_own = owner.is_app_code(_caller(2))
        if (family := _family_of(callback, is_own=is_own)) is None:
            return set_timer(time, callback, *args, context=context)
        if owner.has_wait_for_tasks:
            _start_task_in_wait_for(sys._getframe(1))
        context = contextvars.copy_context() if context is None else context
        # An anyio cancel scope checks the clock when its timer fires, and a replay fires early. So move its deadline to
        # now.
        call = (setattr, callback.__self__, "deadline", self._loop.time()) if family == "anyio" else (callback, *args)
        setter, is_in_handler = functools.partial(set_timer, time), owner.handled_error() is not None
        return owner.timers.arm(
            setter, family, time - zero(), call, context, is_own=is_own, is_in_handler=is_in_handler
        )

    def _route_task(self, coro: Any, **options: Any) -> Any:
        context = options.get("context")
        owner = owner_var.get() if context is None else context.get(owner_var)
        if owner is None or owner.router is not self:
            return self._create_task(coro, **options)
        return owner.create_task(coro, options)


def _family_of(callback: Any, *, is_own: bool) -> str | None:
    """Return a timer's family, which prefixes its key, or None for a timer that is not replayed."""
    module = getattr(callback, "__module__", None) or ""
    target = getattr(callback, "__self__", None)
    # The empty family is asyncio's own. "limit" is a timer of `async_timeout`, or one that calls a method of a task.
    if module in _TIMER_MODULES:
        return ""
    if module.startswith("anyio.") and hasattr(target, "deadline"):
        return "anyio"
    if module == "async_timeout" or isinstance(target, _NumberedTask):
        return "limit"
    # asyncio's `call_later` passes a timer on to `call_at`, after it has been routed.
    return "call" if is_own and not isinstance(target, ReplayedTimers) else None


def _caller(depth: int) -> dict[str, Any]:
    """Return the globals of the code that is starting a task or setting a timer, from `depth` frames up.

    A helper task, such as that of `wait_for`, passes on the globals of its own starter.
    """
    frame: types.FrameType | None = sys._getframe(depth)
    while frame is not None and frame.f_code is not _run.__code__:
        if not frame.f_globals.get("__name__", "").startswith(_STARTING_MODULES):
            return frame.f_globals
        frame = frame.f_back
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return getattr(task, "starter", globals())


def _start_task_in_wait_for(frame: types.FrameType | None) -> None:
    """If `wait_for` is setting its timer in `frame`, let it run its coroutine in a task, as up to Python 3.11.

    The task delayed its branch. Equal calls match their entries by order, so a replay could swap their results.
    """
    while frame is not None and frame.f_globals.get("__name__", "").startswith("asyncio."):
        if frame.f_code is asyncio.wait_for.__code__:
            if inspect.iscoroutine(work := frame.f_locals[name := frame.f_code.co_varnames[0]]):
                frame.f_locals[name] = _in_task(work)
            return
        frame = frame.f_back


async def _in_task(work: Coroutine[Any, Any, Any]) -> Any:
    task = start_task(work)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        if task.cancel():
            await asyncio.wait([task])
        if task.cancelled() or task.exception() is None:
            raise
    return task.result()


def _run(handle: asyncio.Handle) -> None:
    if not handle.cancelled():
        handle._run()
