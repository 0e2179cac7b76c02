"""`TaskContext`, which describes the current run to a task's function, and `RetryAfter`."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest
from fdn.messages.retries_argument import RequestedPause
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    from fdn.services.tasks.face.retries import RetryRule

__all__ = (
    "RetryAfter",
    "TaskContext",
)

# A pause this close to the present time since 1970 is a point in time, as in the header `X-RateLimit-Reset`.
_EPOCH_NEAR_S: Final = 32 * 86_400.0


class RetryAfter(RequestedPause):
    """Raised by a task, a step, or the handler of an event or cast, to set the pause before its next run.

    The run counts towards `retries`. An event or cast pauses for at most one hour, and ignores `args` and `kwargs`.
    `retry_on` need not list it. `no_retry` excludes it only by naming `RetryAfter` itself, not a base class.

    Args:
        pause: A duration, or the value of the HTTP header `Retry-After`. A number within 32 days of the present
            time since 1970, in seconds or milliseconds, is the end of the pause.
        args: New values of the first parameters, for all later runs. The other parameters keep their values.
        kwargs: New values of parameters by name, for all later runs.
            `args` also replaces all of the function's `*args`, and `kwargs` all of its `**kwargs`.

    Attributes:
        pause_s: The delay in seconds.

    Raises:
        BadRequest: `pause` is neither a duration nor an HTTP date.
    """

    _arguments = b""  # encoded at once, so that they arrive intact from a worker process
    _has_args = _has_kwargs = False
    # The message and the hint of an encoding error. Raising it in `__init__` would retry with the old arguments.
    _arguments_error = ("", "")

    def __init__(
        self,
        pause: Duration,
        *,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
    ) -> None:
        from email.utils import mktime_tz, parsedate_tz

        if isinstance(pause, str) and (date := parsedate_tz(pause)) is not None:
            pause = mktime_tz(date) - time.time()
        pause_s, now = to_seconds("pause", pause, longest=None, required=True), time.time()
        for ends_at in (pause_s, pause_s / 1000):
            if abs(ends_at - now) < _EPOCH_NEAR_S < now:
                pause_s = ends_at - now
        self.pause_s = min(max(0.0, pause_s), 3e9)
        super().__init__(self.pause_s)
        if args is not None or kwargs is not None:
            from fdn.services.tasks.value_encoding import noted_arguments

            if not isinstance(args, tuple | list | None) or not isinstance(kwargs, Mapping | None):
                self._arguments_error = "RetryAfter takes a tuple as args=, and a dict as kwargs=", "pass args=(item,)"
                return
            self._has_args = args is not None
            self._has_kwargs = kwargs is not None
            named = {str(key): it for key, it in (kwargs or {}).items()}
            try:
                self._arguments = noted_arguments("RetryAfter", args or (), named)
            except BadRequest as error:
                self._arguments_error = error.message, error.hint

    def __str__(self) -> str:
        return f"the function asks for a retry in {self.pause_s:g} s"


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
        self._rule: RetryRule | None = None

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
        except TypeError, ValueError:
            hint = 'such as progress(3, 10, "pages")'
            raise BadRequest(f"progress({done!r}, {total!r}): expected numbers", hint=hint) from None
        if self._on_progress is not None:
            self._on_progress(done, total, str(message)[:200].encode(errors="replace").decode())
