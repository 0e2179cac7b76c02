"""Inspects the stacks of this process's threads and of the user's loop, from another thread.

Nothing here asks the user's loop: it may be stuck, and that is when these are wanted. What is read may therefore have
moved on by the time that it is shown.
"""

import asyncio
import gc
import linecache
import threading
import types
from collections.abc import Iterator
from typing import Any, Final

from fdn.metrics.frames import awaited_by, coroutine_of, current_frames, frame_attribute, suspended_local

__all__ = ("FRAMES_MAX", "THREADS_MAX", "await_chain", "loop_state", "outward", "source_lines", "thread_stacks")

THREADS_MAX: Final = 256
FRAMES_MAX: Final = 64  # of one thread or task, the innermost
_TASKS_MAX: Final = 256


def thread_stacks() -> list[dict[str, Any]]:
    """Every Python thread and its frames, the innermost last: maps of `thread`, `ident`, `daemon` and `frames`, which
    are maps of `function`, `file` and `line`.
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
                "frames": [_described(place) for place in outward(frame)][::-1],
            }
        )
    return stacks


def source_lines(stacks: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The same stacks with the line of source of each frame, in `code`. Reads files: not for a loop's thread."""
    for stack in stacks:
        for frame in stack["frames"]:
            frame["code"] = linecache.getline(frame["file"], frame["line"]).strip()
    return stacks


def loop_state(loop: asyncio.AbstractEventLoop) -> dict[str, Any]:
    """What waits on a loop: maps of `name`, `coroutine` and `frames` for its tasks, and counts.

    `ready` and `timers` are None where the loop does not tell (uvloop).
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
    awaited: Any = coroutine_of(task)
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
    """Yield each frame of a chain of awaits, and what it waits for. The chain ends at a frame that runs."""
    for _ in range(10 * FRAMES_MAX):
        if hasattr(awaited, "cr_code"):
            coroutine = getattr(awaited, "__wrapped__", awaited)
            frame, awaited = frame_attribute(coroutine, "cr_frame"), awaited_by(coroutine)
        elif hasattr(awaited, "gi_code"):
            frame, awaited = frame_attribute(awaited, "gi_frame"), awaited_by(awaited)
            if awaited is None and frame is not None and frame.f_code.co_name == "__await__":
                awaited = suspended_local(frame, "coroutine")  # a worker drives its handler by hand
        elif type(awaited).__name__ in ("async_generator_asend", "coroutine_wrapper"):
            frame, awaited = None, gc.get_referents(awaited)[0]  # these have no attribute for what they run
        elif hasattr(awaited, "ag_code"):
            frame, awaited = frame_attribute(awaited, "ag_frame"), awaited_by(awaited)
        else:
            return
        yield frame, awaited


def outward(frame: types.FrameType | None) -> Iterator[tuple[types.FrameType, int | None]]:
    """Yield a frame and its callers, each with its line."""
    for _ in range(FRAMES_MAX):
        if frame is None:
            return
        yield frame, frame.f_lineno
        frame = frame_attribute(frame, "f_back")


def _described(place: tuple[types.FrameType, int | None]) -> dict[str, Any]:
    frame, line = place
    code = frame.f_code
    return {"function": code.co_qualname, "file": code.co_filename, "line": line or 0}
