"""The tasks, subscriptions, services, threads and timers that an actor's object starts.

Subscriptions and services end with the object, and so do the tasks that run its class's own code. Any other task may
serve other actors too, so it goes on. It has only the ended object, whose state is not saved.
"""

import asyncio
import contextvars
import functools
import inspect
import threading
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final, cast

from fdn.runner.ownership import Owner, current_owner, owner_var, track_task
from fdn.scopes.background import TaskSet
from fdn.services.actors.context import RunningCall, call_var, handler_var
from fdn.values.process_hooks import ProcessHooks

__all__ = ("ObjectWork", "watch_work")

_DRAIN_S: Final = 10.0  # the time that an ended object's handlers get for the messages that have arrived
_closers: Final = TaskSet()
_shielded: Final = weakref.WeakSet[Any]()
_ancestors_var: Final = contextvars.ContextVar["tuple[asyncio.Task[Any], ...]"]("fdn_actor_ancestors", default=())


class ObjectWork(Owner):
    """The work of one object. `main` is the task of the running call.

    Attributes:
        others: For each thread, executor job or timer of the running call, a test of whether it may still run.
    """

    def __init__(self) -> None:
        super().__init__()
        self.others: list[Callable[[], bool]] = []

    def pause(self) -> None:
        """Note the end of a call."""
        self.main = None
        self.others.clear()

    def outlives(self, call: RunningCall) -> bool:
        """Return whether the call that has just ended has left work running."""
        return any(it.get_context().get(call_var) is call for it in self.tasks()) or any(it() for it in self.others)

    def close(self, kind: type) -> None:
        """End the subscriptions and services, and cancel the tasks that run the code of the class `kind`."""
        for task in self.tasks():
            work, context = task.get_coro(), task.get_context()
            code = getattr(work, "cr_code", None), getattr(work, "__qualname__", "")
            is_own = code in _code_of(kind) and context.get(owner_var) is self
            if is_own and not (task.cancelling() or any(map(_is_shielded, (task, *context.get(_ancestors_var, ()))))):
                task.cancel()
        receivers, self._receivers = self._receivers, []
        for receiver in receivers:  # eagerly, because the next object may subscribe or serve again at once
            closing = receiver.end(_DRAIN_S, is_abrupt=True)
            _closers.keep(
                asyncio.Task(closing, loop=asyncio.get_running_loop(), context=contextvars.Context(), eager_start=True)
            )


@functools.lru_cache(maxsize=1024)
def _code_of(kind: type) -> frozenset[tuple[types.CodeType, str]]:
    """Return the code of a class's methods and of their nested functions.

    Each comes with the name of its coroutines, because all functions that a decorator wraps share the wrapper's code.
    """
    found = set()
    for member in (it for base in kind.__mro__ for it in vars(base).values() if inspect.isfunction(it)):
        inner = inspect.unwrap(member)
        found.add((member.__code__, member.__qualname__))
        found.update((it, it.co_qualname) for it in _nested(getattr(inner, "__code__", member.__code__)))
    return frozenset(found)


def _nested(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _nested(constant)


def _is_shielded(future: Any) -> bool:
    """Return whether `asyncio.shield` has protected a future, or a `gather` of it. Only the callbacks show that."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        maker = _maker_of(callback)
        if maker == "shield" or (
            maker == "gather" and _is_shielded(inspect.getclosurevars(callback).nonlocals.get("outer"))
        ):
            return True
    return future is not None and future in _shielded


def _maker_of(callback: Any) -> str:
    """Return the name of the function of asyncio that has made a callback, or an empty string."""
    return callback.__qualname__.partition(".")[0] if getattr(callback, "__module__", "") == "asyncio.tasks" else ""


def _add_done_callback(reference: "weakref.ref[Any]", callback: Any, **options: Any) -> None:
    """Add a callback to a task, and remember a shield, which removes its callbacks when its waiter is cancelled."""
    task: Any = reference()
    type(task).add_done_callback(task, callback, **options)
    if _maker_of(callback) in ("shield", "gather"):
        task.get_loop().call_soon(_note_shield, task, context=contextvars.Context())


def _note_shield(task: "asyncio.Task[Any]") -> None:
    if _is_shielded(task):
        _shielded.add(task)


def watch_work(hooks: ProcessHooks) -> None:
    """Install the hooks that record the work of actors on the running loop."""
    loop = asyncio.get_running_loop()
    hooks.wrap_task_factory(loop, _create_task)
    hooks.wrap_method(loop, "run_in_executor", _run_in_executor)
    hooks.wrap_method(type(loop), "call_later", _call_later)  # on the class, to stay below the wrapper of workflows
    hooks.wrap_method(threading.Thread, "start", _start_thread)


def _open_work() -> ObjectWork | None:
    """Return the work of the object whose running call has started the running code."""
    if (call := call_var.get()) is None or not call.is_open:
        return None
    return work if isinstance(work := current_owner(), ObjectWork) else None


def _create_task(factory: "Callable[..., asyncio.Task[Any]]", *arguments: Any, **options: Any) -> "asyncio.Task[Any]":
    if (call := call_var.get()) is None or (work := current_owner()) is None:
        return factory(*arguments, **options)
    if options.get("context") is None:
        context = options["context"] = contextvars.copy_context()
        if call.is_open and call.is_handling():
            context.run(handler_var.set, call)
        if (parent := asyncio.current_task()) is not work.main and parent is not None:
            context.run(_ancestors_var.set, (*(it for it in _ancestors_var.get() if not it.done()), parent))
    task: Any = track_task(factory, *arguments, **options)
    task.add_done_callback = functools.partial(_add_done_callback, weakref.ref(task))
    return cast("asyncio.Task[Any]", task)


def _run_in_executor(run_in_executor: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    if (work := _open_work()) is None:
        return run_in_executor(*arguments, **options)
    count = len(work.others)
    future = run_in_executor(*arguments, **options)
    # This replaces a new thread of the executor, which outlives the job. A cancelled job may still run.
    work.others[count:] = [lambda: future.cancelled() or not future.done()]
    return future


def _call_later(call_later: Callable[..., Any], loop: Any, delay: float, *arguments: Any, **options: Any) -> Any:
    timer = call_later(loop, delay, *arguments, **options)
    if not options and (work := _open_work()) is not None:
        due_at = loop.time() + delay
        work.others.append(lambda: not timer.cancelled() and (delay <= 0 or loop.time() <= due_at))
    return timer


def _start_thread(start: Callable[[threading.Thread], None], thread: threading.Thread) -> None:
    start(thread)
    if (work := _open_work()) is not None:
        work.others.append(thread.is_alive)
