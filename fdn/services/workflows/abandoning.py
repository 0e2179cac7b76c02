"""Ends the tasks of an unloaded workflow whose code swallows each cancellation, as a loop around a bare `except` does.

No exception can end such a task, and its loop never yields while each operation raises. So the operation suspends it,
and the task counts as cancelled without another step. Its awaiters and the loop's shutdown then go on.
"""

import asyncio
import contextlib
import sys
from collections.abc import Iterable
from typing import Any

__all__ = ("abandon",)


def abandon(tasks: Iterable[Any]) -> None:
    """Mark suspended tasks as cancelled, and close their coroutines. Call it outside any task."""
    tasks = [it for it in tasks if not it.done() and it._fut_waiter is not None and not it._fut_waiter.done()]
    for task in tasks:
        for callback, _ in task._fut_waiter._callbacks or ():
            if getattr(callback, "__self__", None) is task:
                task._fut_waiter.remove_done_callback(callback)
    # The code swallows `GeneratorExit` too, which Python would print at each unloading.
    hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
    try:
        for task in tasks:
            asyncio.Future.cancel(task)
            with contextlib.suppress(Exception, asyncio.CancelledError):
                task.get_coro().close()
    finally:
        sys.unraisablehook = hook
