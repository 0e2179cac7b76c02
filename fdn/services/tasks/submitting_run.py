"""Tells the leader which run of a task or a step has made a submission.

A later run of the same work may repeat a submission, which is then no reuse of its id. And a submission must not merge
into the task that makes it, because that task has already begun.
"""

import contextvars
import hashlib
from typing import Final

from fdn.runner.current_node import current_run_var
from fdn.services.tasks.requests import NewTask

__all__ = ("is_rerun", "mark_submitter", "running_task_var")

_WORK_BYTES: Final = 8
_TRACE_ID_BYTES: Final = 16

# The name, the id and the trace id of the running task. In a step, those of its workflow.
running_task_var = contextvars.ContextVar[tuple[str, str, bytes] | None]("fdn_running_task", default=None)


def mark_submitter(name: str, task: NewTask) -> None:
    """Set `run` and `parent` of a submission that the running task or step makes."""
    # Code that a run has only started, such as a server, inherits the variable. Its work has other traces.
    if (running := running_task_var.get()) is None or not task.trace.startswith(running[2]):
        return
    work = running[:2] if (current := current_run_var.get()) is None else current.task  # a step's is its stable key
    digest = hashlib.blake2b("\n".join(work).encode(), digest_size=_WORK_BYTES).hexdigest()
    task.run = f"{digest}:{task.trace[_TRACE_ID_BYTES:].hex()}"  # each run has a span of its own
    task.parent = running[1] if running[0] == name else ""


def is_rerun(run: str, earlier: str) -> bool:
    """Return whether two values of `NewTask.run` name different runs of one task or step."""
    return run != earlier and run.partition(":")[0] == earlier.partition(":")[0]
