"""Inspects the stacks of this process's threads and of the user's loop, from another thread.

Nothing here waits for the user's loop, because stacks are most needed when that loop is stuck. The threads keep running
during the inspection, so the result is not a consistent snapshot.
"""

import asyncio
import gc
import linecache
import threading
import types
from collections.abc import Iterator
from typing import Any, Final

from fdn.metrics.thread_frames import awaited_by, current_frames, suspended_local

__all__ = ("FRAMES_MAX", "THREADS_MAX", "await_chain", "loop_state", "source_lines", "thread_stacks", "walk_callers")

THREADS_MAX: Final = 256
FRAMES_MAX: Final = 64  # the innermost frames that are kept of one thread or task
_TASKS_MAX: Final = 256


def thread_stacks() -> list[dict[str, Any]]:
    """Return the stack of every Python thread, as maps of `thread`, `ident`, `daemon` and `frames`.

    Each frame is a map of `function`, `file` and `line`. The innermost frame comes last.
    """
    threads = {thread.ident: thread for thread in threading.enumerate()}
    stacks = []
    for ident, frame in sorted(current_frames().items())[:THREADS_MAX]:
        thread = threads.get(ident)
        stacks.append(
            {
                "thread": "" if thread is None else thread.name,
                "ident": ident,
                "daemon": thread is not None and thread.daemon,
                "frames": [_described(place) for place in walk_callers(frame)][::-1],
            }
        )
    return stacks


def source_lines(stacks: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Add each frame's line of source as `code`, in place. It reads files, so do not call it on an event loop."""
    for stack in stacks:
        for frame in stack["frames"]:
            frame["code"] = linecache.getline(frame["file"], frame["line"]).strip()
    return stacks


def loop_state(loop: asyncio.AbstractEventLoop) -> dict[str, Any]:
    """Return a loop's counts of callbacks, timers and tasks, and each task's `name`, `coroutine` and `frames`.

    `ready` and `timers` are None for a loop that does not expose them, such as uvloop.
    """
    tasks = asyncio.all_tasks(loop)
    shown = sorted(tasks, key=lambda task: task.get_name())[:_TASKS_MAX]
    ready, timers = getattr(loop, "_ready", None), getattr(loop, "_scheduled", None)
    return {
        "ready": None if ready is None else len(ready),
        "timers": None if timers is None else len(timers),
        "tasks": len(tasks),
        "shown": [_task(task) for task in shown],
    }


def _task(task: "asyncio.Task[Any]") -> dict[str, Any]:
    awaited: Any = task.get_coro()
    name = getattr(awaited, "__qualname__", "") or type(awaited).__qualname__
    frames = []
    for frame, inner in await_chain(awaited):
        awaited = inner
        if frame is not None:
            frames.append(_described((frame, frame.f_lineno)))
    return {
        "name": task.get_name(),
        "coroutine": name,
        "frames": frames[-FRAMES_MAX:],
        "waits_for": "" if awaited is None else type(awaited).__qualname__,
    }


def await_chain(awaited: Any) -> Iterator[tuple[types.FrameType | None, Any]]:
    """Yield each frame of a chain of awaits, with the object that it awaits. The chain ends at a running frame."""
    for _ in range(10 * FRAMES_MAX):
        if hasattr(awaited, "cr_code"):
            frame, awaited = awaited.cr_frame, awaited_by(awaited)
        elif hasattr(awaited, "gi_code"):
            frame, awaited = awaited.gi_frame, awaited_by(awaited)
            if awaited is None and frame is not None and frame.f_code.co_name == "__await__":
                awaited = suspended_local(frame, "coroutine")  # a worker task steps its handler's coroutine manually
        elif type(awaited).__name__ in ("async_generator_asend", "coroutine_wrapper"):
            frame, awaited = None, gc.get_referents(awaited)[0]  # these wrappers do not expose the object that they run
        elif hasattr(awaited, "ag_code"):
            frame, awaited = awaited.ag_frame, awaited_by(awaited)
        else:
            return
        yield frame, awaited


def walk_callers(frame: types.FrameType | None) -> Iterator[tuple[types.FrameType, int | None]]:
    """Yield a frame and its callers, each with its line."""
    for _ in range(FRAMES_MAX):
        if frame is None:
            return
        yield frame, frame.f_lineno
        frame = frame.f_back


def _described(place: tuple[types.FrameType, int | None]) -> dict[str, Any]:
    frame, line = place
    code = frame.f_code
    return {"function": code.co_qualname, "file": code.co_filename, "line": line or 0}
