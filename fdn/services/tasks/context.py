"""`fdn.TaskContext`: what a running task knows of itself."""

from collections.abc import Callable

from fdn.errors import BadRequest

__all__ = ("TaskContext",)


class TaskContext:
    """The current run of a task. A task's function gets it through a parameter with this annotation.

    Attributes:
        id: The task's id. It is equal in all runs, so it serves as an idempotency key for outside services.
        name: The task's name.
        attempt: The number of this run, from 1. A run that a crash or a drain interrupted does not count.
        is_cancelled: Whether the run must stop, because of a cancellation, a timeout or a stopping node.
        priority: The task's priority.
        submitted_at: When the task was stored, in seconds since 1970; 0 in a workflow's step.
        start_at: The earliest start that the submitter gave as `at`, or 0.
    """

    def __init__(
        self,
        id: str = "",
        name: str = "",
        attempt: int = 1,
        on_progress: Callable[[float, float | None, str], object] | None = None,
    ) -> None:
        self.id = id
        self.name = name
        self.attempt = attempt
        self.is_cancelled = False
        self.priority = 0
        self.submitted_at = 0.0
        self.start_at = 0.0
        self._on_progress = on_progress
        self._final: tuple[type[BaseException], ...] = (BaseException,)  # the errors after which no run follows

    def __repr__(self) -> str:
        return f"<TaskContext {self.name} {self.id} attempt={self.attempt}>"

    def progress(self, done: float, total: float | None = None, message: str = "") -> None:
        """Report progress, from any thread and without waiting. The latest report is stored up to four times a second.

        Args:
            done: The finished amount of work.
            total: The whole amount.
            message: A description of the current work, of which 200 characters are kept.

        Raises:
            BadRequest: `done` or `total` is not a number.
        """
        try:
            done, total = float(done), None if total is None else float(total)
        except (TypeError, ValueError):
            hint = 'such as progress(3, 10, "pages")'
            raise BadRequest(f"progress({done!r}, {total!r}): expected numbers", hint=hint) from None
        if self._on_progress is not None:
            self._on_progress(done, total, str(message)[:200].encode(errors="replace").decode())
