"""The task that `asyncio.wait_for` started for its coroutine up to Python 3.11, for the histories of that time.

The task delayed its branch. Equal calls match their entries by order, so a replay without it could swap their results.
"""

import asyncio
import inspect
import types
from collections.abc import Coroutine
from typing import Any

from fdn.scopes.background import start_task

__all__ = ("start_task_in_wait_for",)


def start_task_in_wait_for(frame: types.FrameType | None) -> None:
    """If `wait_for` is setting its timer in `frame`, let it run its coroutine in a task."""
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
