"""Detection of the pending asyncio timers of a workflow's own code. They cannot fire once it is unloaded."""

import asyncio
import gc
import inspect
from collections.abc import Iterable
from typing import Any

from fdn.metrics.thread_frames import awaited_by
from fdn.services.workflows.deterministic_scheduler import owner_var

__all__ = ("has_timer",)


def has_timer(owner: object, tasks: "Iterable[asyncio.Task[Any]]") -> bool:
    """Return whether the scheduler `owner` has a pending timer.

    uvloop hides its timers, so under uvloop the coroutines of `tasks` are inspected instead.
    """
    if (timers := getattr(asyncio.get_running_loop(), "_scheduled", None)) is None:
        return any(_is_timed(it.get_coro()) for it in tasks)
    return any(it._context.get(owner_var) is owner and not it.cancelled() and not _is_internal(it) for it in timers)


def _is_internal(timer: Any) -> bool:
    """Whether fdn has set a timer for its own needs, during a call from the workflow's code."""
    module = getattr(timer._callback, "__module__", None) or ""
    return module.startswith("fdn.") and not module.startswith(__package__)


def _is_timed(coroutine: Any) -> bool:
    """Whether a suspended coroutine is inside `wait_for`, `sleep` or `timeout`."""
    if not inspect.iscoroutine(coroutine) or coroutine.cr_frame is None:
        return False
    if coroutine.cr_code in (asyncio.wait_for.__code__, asyncio.sleep.__code__):
        return True
    held = (it.__self__ if inspect.ismethod(it) else it for it in gc.get_referents(coroutine))
    return any(map(_is_armed, held)) or _is_timed(awaited_by(coroutine))


def _is_armed(held: object) -> bool:
    return type(held) is asyncio.Timeout and held.when() is not None and "[active]" in repr(held)
