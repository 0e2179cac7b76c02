"""`@app.workflow`, the method of `fdn.App` that declares a workflow."""

import dataclasses
import inspect
from collections.abc import Callable
from typing import Annotated, Any, Final, TypeVar, overload

from fdn.declarations import AppContents
from fdn.errors import BadRequest, ConfigError
from fdn.services.tasks.face.celery_options import CELERY_HINTS
from fdn.services.tasks.face.decorator import declare_with
from fdn.services.tasks.face.definition import TaskDefinition, define_task
from fdn.values.durations import Duration, refuse_months, to_seconds

__all__ = (
    "define_workflow",
    "workflow",
)

H = TypeVar("H", bound=Callable[..., Any])
_OPTIONS: Final = ("name", "timeout", "priority", "concurrency", "per", "keep", "slots", "cron", "timezone", "every")


@overload
def workflow(self: AppContents, function: H, /) -> H: ...
@overload
def workflow(self: AppContents, /, **options: Annotated[Any, define_task, _OPTIONS]) -> Callable[[H], H]: ...
def workflow(self: AppContents, function: Any = None, /, **options: Any) -> Any:
    """Declare a workflow: a task whose finished steps never run again. It is an `async def` that takes `fdn.Flow`.

    Args:
        function: The function, when the decorator has no parentheses.
        **options: The options of `task` with these names. A waiting workflow frees its slot, and keeps its share of
            `concurrency`, with or without `per`. `timeout` limits the whole workflow, from its first run: past it, the
            workflow runs its undos, and fails with `DeadlineExceeded`.

    Raises:
        ConfigError: An option is invalid, or the app declares the name twice.
    """
    return declare_with(self, define_workflow, function, options)


def define_workflow(function: Callable[..., Any], **options: Any) -> TaskDefinition:
    """Check the options of `App.workflow`, and mark the function as that workflow.

    Raises:
        ConfigError: The function cannot be a workflow, or an option is invalid.
    """
    if unknown := sorted(options.keys() - set(_OPTIONS)):
        hint = f"it takes {', '.join(_OPTIONS)}; pass retries= and processes= to flow.step"
        hint = f"for a task, {form}" if (form := CELERY_HINTS.get(unknown[0])) else hint
        raise ConfigError(f"@app.workflow has no option {unknown[0]}=", hint=hint)
    timeout = options.pop("timeout", None)
    definition = dataclasses.replace(define_task(function, **options), is_workflow=True, limit_s=_limit_s(timeout))
    if not inspect.iscoroutinefunction(function):
        raise ConfigError(f"workflow {definition.name} is a plain def", hint="write async def; its steps may be plain")
    return definition.attach()


def _limit_s(timeout: Duration | None) -> float:
    if timeout is None:
        return 0.0
    try:
        refuse_months("timeout", timeout)
    except BadRequest as error:
        raise ConfigError(error.message) from None
    if (seconds := to_seconds("timeout", timeout, error=ConfigError, longest=None, required=True)) <= 0:
        raise ConfigError(f"timeout={timeout!r}", hint="expected more than 0, or None for no limit")
    return min(seconds, 3e9)
