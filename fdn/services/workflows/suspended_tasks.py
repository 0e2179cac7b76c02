"""Facts about a suspended task that asyncio does not publish. They come from internals, and decide nothing."""

import asyncio
import gc
import itertools
import types
from collections.abc import Iterator
from typing import Any, Final

from fdn.metrics.thread_frames import awaited_by
from fdn.scopes.background import is_task

__all__ = ("entered_locks", "frames_of", "future_of", "is_of_thread", "members_of", "module_of", "pending_futures")

_FRAME: Final[dict[type, str]] = {
    types.CoroutineType: "cr_frame",
    types.AsyncGeneratorType: "ag_frame",
    types.GeneratorType: "gi_frame",
}


def frames_of(task: "asyncio.Task[Any]") -> list[types.FrameType]:
    """Return a task's frames, the outermost first."""
    return [frame for it in _coroutines(task) if (frame := getattr(it, _FRAME[type(it)])) is not None]


def module_of(frame: types.FrameType) -> str:
    """Return the name of a frame's module."""
    return frame.f_globals.get("__name__") or ""


def future_of(task: Any) -> object:
    """Return the future on which asyncio has suspended a task, or None."""
    return task._fut_waiter


def pending_futures(future: object, innermost: types.FrameType) -> Iterator["asyncio.Future[Any]"]:
    """Yield a task's future, and the unfinished futures behind it, as those of a `gather` or a `wait`."""
    # Functions such as `asyncio.wait` suspend on a helper future, and keep the awaited futures in their locals.
    found: list[Any] = [future, *(innermost.f_locals.values() if module_of(innermost) == "asyncio.tasks" else ())]
    for each in found:
        if isinstance(each, list | set):
            found += each
        elif asyncio.isfuture(each) and not each.done():
            yield each
            found += () if is_task(each) else getattr(each, "_children", ())


def is_of_thread(future: Any) -> bool:
    """Return whether a future has the callback that `asyncio.wrap_future` sets."""
    return any(getattr(callback, "__module__", "") == "asyncio.futures" for callback, _ in future._callbacks or ())


def entered_locks(task: "asyncio.Task[Any]") -> list[object]:
    """Return the locks and semaphores whose `async with` a task is inside."""
    entered: list[object] = []
    for coroutine in _coroutines(task):
        # Its stack keeps the bound `__aexit__`, or that function followed by the object.
        for before, kept in itertools.pairwise([None, *gc.get_referents(coroutine)]):
            if type(kept) is types.MethodType:
                entered.append(kept.__self__)
            elif type(before) is types.FunctionType and before is getattr(type(kept), "__aexit__", None):
                entered.append(kept)
    return [it for it in entered if isinstance(it, asyncio.Lock | asyncio.Semaphore)]


def members_of(objects: list[object]) -> list[object]:
    """Return attributes and items, such as `settings.LOCK` and `LOCKS[name]`, without running a lazy object's code."""
    members = gc.get_referents(*(it for it in objects if type(it) is not types.FunctionType))
    return members + gc.get_referents(*(it for it in members if type(it) is dict))


def _coroutines(task: "asyncio.Task[Any]") -> Iterator[object]:
    awaited: object = task.get_coro()
    while awaited is not None:
        if type(awaited) in _FRAME:
            yield awaited
            awaited = awaited_by(awaited)
        else:  # a wrapper, as of `__await__` or `__anext__`
            awaited = next((it for it in gc.get_referents(awaited) if type(it) in _FRAME), None)
