"""Finds the timers of `asyncio` that a workflow's own code has set. They end when the workflow is unloaded."""

import asyncio
import contextvars

__all__ = ("has_timer", "owner_var")

# The pass whose code runs. A step's function runs without one, and a timer keeps the context of its maker.
owner_var: contextvars.ContextVar[object] = contextvars.ContextVar("fdn_flow_owner", default=None)


def has_timer(owner: object) -> bool:
    """Return whether a timer of this pass is pending. A loop that does not show its timers has none."""
    timers = getattr(asyncio.get_running_loop(), "_scheduled", ())
    return any(it._context.get(owner_var) is owner and not it.cancelled() for it in timers)
