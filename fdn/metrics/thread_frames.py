"""Reads the frames of other threads, and what their coroutines await."""

import sys
import threading
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any

__all__ = ("awaited_by", "current_frames", "suspended_local")


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread."""
    frames = sys._current_frames()
    frames[threading.get_ident()] = sys._getframe(1)  # this function's frame would form a cycle with the result
    return frames


def awaited_by(owner: object) -> Any:
    """Return what a suspended coroutine or generator awaits. Return None if it runs, or is of another type."""
    if type(owner) is CoroutineType:
        return owner.cr_await
    if type(owner) is GeneratorType:
        return owner.gi_yieldfrom
    return owner.ag_await if type(owner) is AsyncGeneratorType else None


def suspended_local(frame: FrameType, name: str) -> Any:
    """Return a variable of a suspended coroutine's or generator's frame. Return None if the frame runs."""
    return None if frame.f_back else frame.f_locals.get(name)
