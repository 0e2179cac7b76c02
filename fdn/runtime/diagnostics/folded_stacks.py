"""The stacks of this process's threads and of the user's tasks, with equal stacks counted once."""

import asyncio
import collections
import itertools
import os
import threading
import types
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, TypeAlias

import msgspec

import fdn
from fdn.metrics.thread_frames import current_frames
from fdn.runtime.diagnostics.inspection import FRAMES_MAX, await_chain, walk_callers
from fdn.runtime.diagnostics.log_ring import clipped

__all__ = ("FoldedStack", "StackFrame", "StackLocations", "folded_stacks", "is_idle", "is_user_file", "locations_of")

StackLocations: TypeAlias = tuple[tuple[str, str, int], ...]  # function, file and line; the innermost last

_PACKAGE: Final = os.path.dirname(fdn.__file__) + os.sep
_STANDARD_LIBRARY: Final = os.path.dirname(os.__file__) + os.sep


class StackFrame(msgspec.Struct, frozen=True):
    """One frame, with its line of source where that was read."""

    function: str
    file: str
    line: int
    code: str = ""


class FoldedStack(msgspec.Struct):
    """A stack that `count` threads or tasks share. An `idle` one waits for work, or runs only the library's code."""

    kind: str
    count: int
    idle: bool
    frames: list[StackFrame]
    nodes: dict[str, int] = {}


def locations_of(frame: types.FrameType) -> StackLocations:
    """Return the stack of a thread that runs `frame`."""
    return _places(each for each, _ in walk_callers(frame))[::-1]


def is_user_file(file: str) -> bool:
    """Return whether a file belongs to neither fdn nor the standard library."""
    if file.startswith((_PACKAGE, "<frozen ")):
        return False
    return "-packages" in file or not file.startswith(_STANDARD_LIBRARY)


def is_idle(locations: StackLocations) -> bool:
    """Return whether a thread is an event loop without work, or a background thread that waits."""
    function, file, _ = locations[-1]
    if file.endswith("selectors.py"):
        return any(function.endswith("._run_once") for function, _, _ in locations[-3:])
    if file.endswith("asyncio/runners.py"):  # uvloop waits in C
        return True
    is_background = not any(is_user_file(file) or function == "Handle._run" for function, file, _ in locations)
    return is_background and (function == "_worker" or file.startswith(_PACKAGE) or function.endswith(".wait"))


def folded_stacks(
    loop: asyncio.AbstractEventLoop,
    tasks_max: int,
    skipped_threads: Collection[int | None] = (),
    selects: Callable[[StackLocations, asyncio.Task[Any] | None], bool] = lambda locations, task: True,
) -> list[FoldedStack]:
    """Group the equal stacks of the threads and of at most `tasks_max` tasks of `loop`. Busy stacks come first.

    The current thread and the threads with the ids `skipped_threads` are left out. So is each stack that `selects`
    rejects, which gets None as the task of a thread.
    """
    counts: collections.Counter[tuple[str, StackLocations]] = collections.Counter()
    own = {threading.get_ident(), *skipped_threads}
    threads = (locations_of(frame) for ident, frame in current_frames().items() if ident not in own)
    counts.update(("thread", locations) for locations in threads if selects(locations, None))
    for task in itertools.islice(asyncio.all_tasks(loop), tasks_max):
        locations = _places(frame for frame, _ in await_chain(task.get_coro()) if frame)
        if selects(locations, task):
            counts["task", locations[-FRAMES_MAX:]] += 1
    stacks = [
        FoldedStack(
            kind,
            count,
            is_idle(locations) if kind == "thread" else not any(is_user_file(file) for _, file, _ in locations),
            [StackFrame(function, clipped(file, 300), line) for function, file, line in locations],
        )
        for (kind, locations), count in sorted(counts.items())
        if locations
    ]
    return sorted(stacks, key=lambda stack: (stack.idle, stack.kind != "thread", -stack.count))


def _places(frames: Iterable[types.FrameType]) -> StackLocations:
    return tuple((frame.f_code.co_qualname, frame.f_code.co_filename, frame.f_lineno or 0) for frame in frames)
