"""The options of a task whose function runs in a map or an executor, where no task is stored.

The options of a run apply. The limits that a queue enforces cannot, so they are refused. Options that only order or
merge the stored tasks of a queue have nothing to act on.
"""

import functools
import itertools
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Final

from fdn.errors import BadRequest, Cancelled, Error, WorkerDied
from fdn.parts import resolve
from fdn.system_requests.retry import with_retries

__all__ = ("queue_limits", "refuse_limits", "runnable", "task_of", "with_task_retries")

_LIMITS: Final = {"rate": "rate", "key_rate": "key_rate", "concurrency": "concurrency", "ordered": "is_ordered"}


def task_of(function: Callable[..., Any]) -> Any:
    """Return the task definition of a function or its `functools.partial`, or None."""
    return getattr(function.func if isinstance(function, functools.partial) else function, "__fdn_task__", None)


def runnable(function: Callable[..., Any], task: Any) -> Callable[..., Any]:
    """Return a task's function or its `functools.partial`, with the task's `soft_timeout`."""
    if task is None or not task.soft_timeout_s:
        return function
    wrapped: Callable[..., Any] = resolve("fdn.services.tasks.worker.execution:function_of")(task)
    is_partial = isinstance(function, functools.partial)
    return functools.partial(wrapped, *function.args, **function.keywords) if is_partial else wrapped  # type: ignore[attr-defined]


def queue_limits(task: Any) -> list[str]:
    """Return the task's options that only its queue can enforce."""
    return [option for option, field in _LIMITS.items() if getattr(task.limits, field)]


def refuse_limits(name: str, options: Collection[str]) -> None:
    """Raise `BadRequest` if a task has a limit among these options. A node of the last release lists other ones too."""
    if limits := ", ".join(f"{it}=" for it in options if it in _LIMITS):
        raise BadRequest(
            f"task {name} has {limits}, which a map or an executor cannot enforce",
            hint=f"store its calls as tasks, with node.tasks.submit_many({name!r}, ...)",
        )


async def with_task_retries(task: Any, attempt: Callable[[], Awaitable[Any]], failed: Exception | None = None) -> Any:
    """Return the result of `attempt`, and repeat it after the errors that the task's options retry.

    Args:
        failed: The error of a first attempt that has already run.
    """
    counts = itertools.count()

    async def run() -> Any:
        errors = next(counts)
        try:
            if failed is not None and not errors:
                raise failed
            return await attempt()
        except Cancelled, WorkerDied:
            raise
        except Exception as error:
            # A `RetryAfter` with new arguments needs a stored task. After a bad result, the function has succeeded.
            is_final = getattr(error, "_arguments", b"") or (isinstance(error, Error) and error.facts.get("bad_result"))
            if is_final or not task.retry_rule(errors).should_retry(type(error)):
                raise
            # `with_retries` repeats only after an `Error`, so one stands in for the function's exception.
            raise Error(repr(error), rerun_after_s=getattr(error, "pause_s", task.retry_backoff_s(errors))) from None

    return await with_retries(
        run, lambda it: it.facts["rerun_after_s"], when=lambda it: "rerun_after_s" in it.facts, is_read=True
    )
