"""What a manual retry does with a workflow's timers, its cancellation and its finished clean-up steps. Pure."""

import math
from collections.abc import Sequence
from typing import Final

from fdn.services.tasks.records import BEFORE, FORMER, UNDO, StepRow, WorkflowRow

__all__ = (
    "CALLS_MADE",
    "CANCELLATION",
    "CLEANUP",
    "FIRED",
    "LOCK_HOLDER",
    "TIMER",
    "WAIT_FOR_TASKS",
    "cancelled_after",
    "finished_cleanups",
    "forgotten_entries",
    "is_finished_work",
)

# The prefix of the keys of the entries that hold timers of `asyncio`. An entry below `FIRED` holds many fired timers.
TIMER: Final = "timer/"
FIRED: Final = f"{TIMER}fired/"
# Four keys of `WorkflowRow.timers`.
CALLS_MADE: Final = "calls made"  # has the number of calls up to the last step that has followed external work
CANCELLATION: Final = "cancellation"  # has the last sequence number before the code was cancelled
LOCK_HOLDER: Final = "lock holder"  # has the token of a run that holds a lock, and so watches for a cancellation itself
WAIT_FOR_TASKS: Final = "wait_for tasks"  # marks a history in which `asyncio.wait_for` has started tasks
CLEANUP: Final = "cleanup/"  # in `WorkflowRow.causes`, marks a call in an `except` or `finally` block of the failure


def is_finished_work(step: StepRow) -> bool:
    """Return whether an entry is a step whose function has succeeded, or a child that has or may yet do so."""
    if step.kind == "child":
        return step.has_effect or step.state == "waiting"
    return step.kind == "step" and step.has_effect and bool(step.attempts) and not step.key.startswith((UNDO, FORMER))


def cancelled_after(head: WorkflowRow) -> float:
    """Return the last sequence number before the workflow's code was cancelled, or infinity."""
    return head.timers[CANCELLATION][0] if CANCELLATION in head.timers else math.inf


def finished_cleanups(head: WorkflowRow, steps: Sequence[StepRow]) -> list[StepRow]:
    """Return the steps and children that have reacted to the workflow's failure, unless a retry repeats everything.

    Such a step, as a refund, may have taken back what the rest of the workflow relies on.
    """
    causes = {*head.causes}
    failed_at = min([cancelled_after(head), *(it.sequence for it in steps if it.key in causes)])
    undone = {it.key.removeprefix(UNDO) for it in steps if it.kind == "undo" and it.state == "succeeded"}
    repeated_from = min((it.sequence for it in steps if it.key in undone), default=math.inf)
    finished = [it for it in steps if is_finished_work(it)]
    if all(it.sequence >= repeated_from for it in finished):
        return []
    new = (it for it in finished if it.sequence > max(head.accepted, head.kept))
    return [it for it in new if CLEANUP + it.key in causes or (it.is_in_handler and it.sequence > failed_at)]


def forgotten_entries(head: WorkflowRow, steps: Sequence[StepRow]) -> set[str]:
    """Return the keys of the timers that start again after a retry, and of the clean-up's calls that had no effect."""
    last = max((it.sequence for it in steps if not it.key.startswith((TIMER, UNDO, FORMER))), default=0)
    timers = (it for it in steps if it.key.startswith(TIMER))
    keys = {it.key for it in timers if it.is_open or it.sequence > last or it.key.startswith(FIRED)}
    later = (
        it for it in steps if it.sequence > cancelled_after(head) and not it.key.startswith((BEFORE, FORMER, UNDO))
    )
    return keys | {it.key for it in later if not is_finished_work(it)}
