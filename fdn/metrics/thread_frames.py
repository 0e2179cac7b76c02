"""Reads the frames of other threads without crashing the interpreter.

Python 3.11 creates a frame object on first access, and may collect garbage inside that allocation. A finalizer then
lets the other thread run on and free the frame: the process crashes or deadlocks. So each access suspends collection.

Python 3.11 and 3.12 can return a wild pointer for what a running coroutine awaits, on any thread. So `awaited_by` tests
and reads in one step. No bytecode runs inside that step, so no other thread can resume the coroutine.
"""

import asyncio
import functools
import gc
import itertools
import operator
import sys
import threading
from collections.abc import Callable
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any, TypeVar

__all__ = ("awaited_by", "coroutine_of", "current_frames", "frame_attribute", "suspended_local")

_T = TypeVar("_T")


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread."""
    frames = _without_collection(sys._current_frames)
    frames[threading.get_ident()] = sys._getframe(1)  # this module's frames would form a cycle with the result
    return frames


def frame_attribute(owner: object, name: str) -> Any:
    """Return an attribute such as `f_back`, `f_locals` or `cr_frame`."""
    return _without_collection(_getter(owner, name))


def coroutine_of(task: "asyncio.Task[Any]") -> Any:
    """Return the coroutine of a task, or None if the task has ended."""
    return _unless(task.done, task.get_coro)  # before Python 3.12.5, `get_coro` crashes on an eager task that has ended


def awaited_by(owner: object) -> Any:
    """Return what a suspended coroutine or generator awaits. Return None if it runs, or is of another type."""
    if type(owner) is CoroutineType:
        return _unless(_getter(owner, "cr_running"), _getter(owner, "cr_await"))
    if type(owner) is GeneratorType:
        return _unless(_getter(owner, "gi_running"), _getter(owner, "gi_yieldfrom"))
    if type(owner) is AsyncGeneratorType and (frame := frame_attribute(owner, "ag_frame")) is not None:
        # `ag_running` stays true during an await. Only a running frame has a caller.
        return _unless(_getter(frame, "f_back"), _getter(owner, "ag_await"))
    return None


def suspended_local(frame: FrameType, name: str) -> Any:
    """Return a variable of a suspended coroutine's or generator's frame. Return None if the frame runs."""
    return (_unless(_getter(frame, "f_back"), _getter(frame, "f_locals")) or {}).get(name)


def _getter(owner: object, name: str) -> Callable[[], Any]:
    return functools.partial(getattr, owner, name)


def _unless(condition: Callable[[], object], read: Callable[[], _T]) -> _T | None:
    """Return `read()` if `condition()` is false. If both are written in C, no other thread runs between them."""
    allowed = itertools.compress((read,), map(operator.not_, map(operator.call, (condition,))))
    step: Callable[[], _T | None] = functools.partial(next, map(operator.call, allowed), None)
    return _without_collection(step)


def _without_collection(read: Callable[[], _T]) -> _T:
    if not gc.isenabled():
        return read()
    steps: Any = map(operator.call, (gc.disable, read, gc.enable))
    try:
        result: _T = list(steps)[1]  # no bytecode runs between the steps, so no other thread sees the GC off
    except BaseException:
        gc.enable()
        raise
    return result
