"""Helpers for running a task's or a step's function: its slots, its timeouts, and its progress callback.

A *slot* is the permit for one run at a time on this node.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

from fdn.errors import DeadlineExceeded
from fdn.messages.payloads import is_async_handler
from fdn.runner.run_limits import RunLimits
from fdn.runner.slots import HeldSlots
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.settings import TaskSettings
from fdn.values.units import format_duration

__all__ = ("function_of", "limits_of", "reporter", "slots_of")


def slots_of(definition: TaskDefinition, settings: TaskSettings) -> tuple[int, str]:
    """Return the number of a task's concurrent runs on one node, and the name of the setting that gives it.

    The name is empty if the task declares its own number.
    """
    if chosen := definition.pool.processes or definition.pool.threads or definition.slots:
        return chosen, ""
    if is_async_handler(definition.function):
        return settings.slots, "tasks.slots"
    return settings.threads, "tasks.threads"


def function_of(definition: TaskDefinition) -> Callable[..., Any]:
    """Return the function that a run calls: the task's own, wrapped if it has a `soft_timeout`."""
    if not definition.soft_timeout_s:
        return definition.function
    from fdn.services.tasks.worker.soft_timeout import with_soft_timeout

    return with_soft_timeout(definition.function, definition.soft_timeout_s)


def limits_of(
    kind: str, definition: TaskDefinition, holding: HeldSlots, flag_cancelled: Callable[[], None]
) -> RunLimits:
    """Return the timeout and the slots of one run.

    `flag_cancelled` is called at the timeout, to notify the function.
    """
    if definition.pool.timeout is None:
        return RunLimits(holding=holding)

    def on_timeout() -> DeadlineExceeded:
        flag_cancelled()
        limit = format_duration(definition.pool.timeout or 0)
        return DeadlineExceeded(f"{kind} {definition.name} has passed its timeout of {limit}", hint="raise timeout=")

    return RunLimits(definition.pool.timeout, on_timeout, None, holding)


def reporter(definition: TaskDefinition, report: Callable[..., None]) -> Callable[..., object]:
    """Return a callback that runs `report` on the event loop, from whichever thread or worker process calls it."""
    if definition.pool.processes:
        from fdn.workers.pool import Callback

        return Callback(report)
    loop = asyncio.get_running_loop()

    def post(*values: Any) -> None:
        with contextlib.suppress(RuntimeError):  # an abandoned thread may outlive the loop
            loop.call_soon_threadsafe(report, *values)

    return post
