"""Finds the application's source lines at which a handler is suspended or blocked, for problem reports."""

import asyncio
import sys
from collections.abc import Iterable
from types import FrameType
from typing import Any, Final

from fdn.metrics.thread_frames import current_frames, suspended_local
from fdn.runner.function_executor import FunctionExecutor
from fdn.runner.on_thread import on_thread
from fdn.runtime.diagnostics.inspection import await_chain
from fdn.values.text import indented

__all__ = ("wait_location",)

_FRAMES_MAX: Final = 4  # the outermost frames are the user's, and the innermost frame is the one that waits
# these await a thread; their local `call` has its id
_AWAIT_THREADS: Final = (FunctionExecutor._await_thread.__code__, on_thread.__code__)


def wait_location(runner: "asyncio.Task[Any] | int") -> str:
    """Describe the application's frames of a task or a thread, outermost first. Empty if it has none.

    Args:
        runner: A task, or the id of a thread. A task may be inspected only on its own loop.
    """
    frames = _frames_of_thread(runner) if isinstance(runner, int) else _frames_of_task(runner)
    shown = [
        f"{it.f_code.co_qualname} ({it.f_code.co_filename}:{it.f_lineno})" for it in frames if _is_application_frame(it)
    ]
    if len(shown) > _FRAMES_MAX:
        shown[_FRAMES_MAX - 1 : -1] = ["..."]
    return indented(" > ".join(shown))


def _frames_of_task(task: "asyncio.Task[Any]") -> Iterable[FrameType]:
    frames = [frame for frame, _ in await_chain(task.get_coro()) if frame is not None]
    for frame in frames:
        if frame.f_code in _AWAIT_THREADS and (call := suspended_local(frame, "call")) is not None:
            return _frames_of_thread(call.thread)
    return frames


def _frames_of_thread(thread: int) -> Iterable[FrameType]:
    frames = []
    frame = current_frames().get(thread)
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return reversed(frames)


def _is_application_frame(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package != "fdn" and package not in sys.stdlib_module_names
