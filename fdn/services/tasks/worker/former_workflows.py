"""The check of a plain task that has a workflow's history, as after a rollback.

A plain function starts from its beginning, so it would repeat each step that the workflow has finished.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from fdn.services.tasks.decisions.parked_tasks import parked_error
from fdn.services.tasks.messages import LoadSteps, RunReport, StepPage, TaskGrant
from fdn.services.tasks.worker.run_state import RunInterrupted

__all__ = ("check_history",)

_HINT: Final = "start a node that declares the workflow; resume(force=True) runs the plain task from its beginning"


async def check_history(name: str, grant: TaskGrant, send: Callable[[LoadSteps], Awaitable[Any]]) -> None:
    """Return if a plain function may run in place of the workflow that has begun the task.

    Raises:
        RunInterrupted: The task is parked, or its cancellation is complete.
    """
    page = msgspec.convert(await send(LoadSteps(name, grant.id)), StepPage)
    head = page.head
    if head.is_cancelling and not head.has_undo:
        raise RunInterrupted(RunReport(grant.token, "cancelled"))
    if head.accepted >= head.sequence and not head.is_cancelling:
        return
    has_effects = any(it.kind in ("step", "child") and it.has_effect for it in page.steps)
    has_open_child = any(it.kind == "child" and it.is_open for it in page.steps)
    if has_effects or has_open_child or head.is_cancelling or not page.is_last:
        reason = f"{name} is a plain task, which would repeat the steps of its history"
        raise RunInterrupted(RunReport(grant.token, "parked", parked_error(reason, _HINT, is_mismatch=True)))
