"""Tells the leader which task has made a submission, which must not merge into that task because it has begun."""

import contextvars

from fdn.services.tasks.requests import NewTask

__all__ = ("mark_submitter", "running_task_var")

# The name, the id and the trace id of the running task. In a step, those of its workflow.
running_task_var = contextvars.ContextVar[tuple[str, str, bytes] | None]("fdn_running_task", default=None)


def mark_submitter(name: str, task: NewTask) -> None:
    """Set `parent` of a submission that the running task or step makes under its own name."""
    # Code that a run has only started, such as a server, inherits the variable. Its work has other traces.
    if (running := running_task_var.get()) is not None and running[0] == name and task.trace.startswith(running[2]):
        task.parent = running[1]
