"""Reads the frames of other threads without crashing the interpreter.

Python 3.11 creates a frame object on first access, and may collect garbage inside that allocation. A finalizer then
lets the other thread run on and free the frame: the process crashes or deadlocks. So each access suspends collection.
"""

import functools
import gc
import operator
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, TypeVar

__all__ = ("current_frames", "frame_attribute")

_T = TypeVar("_T")


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread."""
    frames = _without_collection(sys._current_frames)
    frames[threading.get_ident()] = sys._getframe(1)  # this module's frames would form a cycle with the result
    return frames


def frame_attribute(owner: object, name: str) -> Any:
    """Return an attribute such as `f_back`, `f_locals` or `cr_frame`."""
    return _without_collection(functools.partial(getattr, owner, name))


def _without_collection(read: Callable[[], _T]) -> _T:
    if not gc.isenabled():
        return read()
    steps: Any = map(operator.call, (gc.disable, read, gc.enable))
    try:
        result: _T = list(steps)[1]  # no bytecode runs between the steps, so no other thread sees the switch
    except BaseException:
        gc.enable()
        raise
    return result
