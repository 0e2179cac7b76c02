"""`@app.task`, a method of `fdn.App`. Its options and their defaults are the parameters of `define_task`."""

import dataclasses
from collections.abc import Callable
from typing import Annotated, Any, Final, TypeVar, overload

from fdn.declarations import AppContents, is_redefinition, shared_tasks
from fdn.errors import ConfigError
from fdn.services.tasks.face.definition import TaskDefinition, define_task, refuse_method, refuse_unknown_options
from fdn.services.tasks.face.task_function import TaskFunction
from fdn.services.tasks.face.task_methods import add_delay, declaring_apps

__all__ = (
    "declare_with",
    "options_of",
    "shared_task",
    "task",
)

H = TypeVar("H", bound=Callable[..., Any])
_OPTIONS: Final = "__fdn_task_options__"


@overload
def task(self: AppContents, function: H, /) -> TaskFunction[H]: ...
@overload
def task(self: AppContents, /, **options: Annotated[Any, define_task]) -> Callable[[H], TaskFunction[H]]: ...
def task(self: AppContents, function: Any = None, /, **options: Any) -> Any:
    """Declare a task: a function whose calls `submit` stores until some node with this app has run them.

    A task runs at least once, and one result is stored. An `async def` runs on the event loop, and a plain `def` on
    a thread. The function may take `fdn.TaskContext`, `fdn.Context` and `fdn.Node` by annotation. The decorator
    returns the function, which stays callable, and gains `delay`, `apply_async` and `AsyncResult`.

    Args:
        function: The function, when the decorator has no parentheses.
        **options: `name` is the cluster-wide name, by default the function's. `retries` is the number of further
            runs after an exception. `backoff` is the first pause, which doubles up to `backoff_max`. `retry_on`
            lists the only exceptions that are retried, besides `fdn.RetryAfter`. `no_retry`
            lists the exceptions that fail the task at once. `timeout` ends a run; a thread ends only when it next
            runs Python code. `priority` is the default of `submit`. `concurrency` limits the running tasks in the
            whole cluster, for each value of the parameter `per` if that is set. `rate` limits their starts, such
            as `"50/s"`, and spaces them evenly. `keep` is the time for which a finished task is stored. `slots`,
            `threads` or `processes` is the number of runs at once on one node; `processes` uses worker processes,
            with the limits `memory` and `recycle_after`. `cron` with `timezone`, or `every`, submits the task on a
            schedule. Scheduled runs never overlap, and missed runs are made up by one run. For each value of `per`,
            `key_rate` limits the starts, and `ordered` ends each task before the next begins. `fair` lets the values
            take turns. Names with an equal `shared` share `rate` and `concurrency`. `unique` keeps one unfinished task
            for equal arguments, or for the named parameters. `debounce` also waits for a pause in the submissions.
            `expires` cancels a task that has not begun in that time. `soft_timeout` raises `fdn.SoftTimeout` in a run.
            In `per` and `unique`, `"header:NAME"` stands for a header of the submission.

    Raises:
        ConfigError: An option is invalid, or the app declares the name twice.
    """
    refuse_unknown_options("@app.task", options)
    return declare_with(self, define_task, function, options)


@overload
def shared_task(function: H, /) -> TaskFunction[H]: ...
@overload
def shared_task(**options: Any) -> Callable[[H], TaskFunction[H]]: ...
def shared_task(function: Any = None, /, **options: Any) -> Any:
    """Declare a task without an app, as a reusable package must.

    Each node with an app runs the shared tasks that its process has imported before the node's start.

    Args:
        function: The function, when the decorator has no parentheses.
        **options: The options of `App.task`.

    Raises:
        ConfigError: An option is invalid, or another shared task has the name.
    """
    refuse_unknown_options("@fdn.shared_task", options)
    return declare_with(shared_tasks, define_task, function, options)


def declare_with(
    app: AppContents, define: Callable[..., TaskDefinition], function: Any, options: dict[str, Any]
) -> Any:
    """Add the definition of `function` to an app. Without a function, return the decorator that does."""

    def declare(function: H) -> H:
        task = define(function, **options)
        refuse_method(function)
        app._check_unused(f"the task {task.name}")
        known = app.tasks.get(task.name)
        if known is not None and not is_redefinition(known.function, function):
            hint = f"give one of them a name=: {known.origin}, or {task.origin}"
            raise ConfigError(f"the app {app.name!r} declares the task {task.name!r} twice", hint=hint)
        app.tasks[task.name] = dataclasses.replace(task, app=app.name).attach()
        vars(function)[_OPTIONS] = options
        add_delay(function, task.name)
        declaring_apps[task.name] = app
        return function

    return declare if function is None else declare(function)


def options_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the options that a task's decorator was given."""
    return dict(getattr(function, _OPTIONS, {}))
