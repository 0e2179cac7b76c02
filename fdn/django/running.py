"""Adapts a Django task to an fdn task: it builds the definition, and runs the task between Django's signals.

Each queue of a Django task is a separate fdn task, with a name from `fdn.django.project.name_of`. `define` makes them
act as one task:

- Only the task's own queue has the schedule, so that it fires once.
- `rate` and `concurrency` would apply per queue. If the task can be in several queues, the option `shared` gives them
  one limit.
- Django's arguments are plain JSON values already, so `_PlainSignature` replaces fdn's conversion by annotations.
"""

import contextvars
import dataclasses
import inspect
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec
from asgiref.sync import async_to_sync, iscoroutinefunction
from django.utils import timezone

import fdn
import fdn.django
from fdn.django.project import find_task, home_of, name_of, options_of, own_backends, queue_of
from fdn.django.results import CLASS_NOTE, change, new_result, package_of, submitted
from fdn.errors import BadRequest
from fdn.messages.payloads import PLAIN
from fdn.services.tasks.face.celery_options import CELERY_HINTS
from fdn.services.tasks.face.definition import TaskDefinition, define_task, parse_duration_option
from fdn.services.tasks.face.signature import TaskSignature
from fdn.services.tasks.worker.soft_timeout import with_soft_timeout
from fdn.values import annotations
from fdn.values.exception_reports import traceback_text
from fdn.values.type_notes import without_notes

__all__ = ("current_task", "define")

_SCHEDULE: Final = ("cron", "every", "timezone")
# The parameters of `run` in `_task_function` that fdn fills in, not the caller.
_SUPPLIED: Final = ("_fdn_task", "_fdn_context")
_current: Final = contextvars.ContextVar[fdn.TaskContext]("fdn_django_task")


def current_task() -> fdn.TaskContext:
    """Return fdn's context of the running task. Under another backend, its `progress` does nothing."""
    return _current.get(None) or fdn.TaskContext()


def define(path: str, backend: str, queue: str) -> TaskDefinition:
    """Return the definition of a task in one queue. Only the task's own queue has the schedule.

    All queues of the task share its `rate` and its `concurrency`.

    Raises:
        ConfigError: An option is invalid.
    """
    task, options = find_task(path), options_of(path)
    if unknown := sorted(options.keys() - inspect.signature(define_task).parameters.keys()):
        hint = CELERY_HINTS.get(unknown[0], "expected an option of @app.task")
        raise fdn.ConfigError(f"{path} has the option {unknown[0]!r}", hint=hint)
    # `home_of` returns the task's backend and its own queue.
    if queue != home_of(path)[1]:
        options = {key: value for key, value in options.items() if key not in _SCHEDULE}
    # A backend without `QUEUES` allows any queue, so it counts as two.
    queues = {it for each in own_backends() for it in each.queues or (None, queue)}
    # `queue_of` returns its argument unless an option pins the task to one queue.
    is_spread = len(queues) > 1 and queue_of(path, "") == ""
    if is_spread and (options.get("rate") or options.get("concurrency")):
        options["shared"] = options.get("shared") or name_of(path, "default")
    function = _task_function(path, backend, queue)
    vars(function)["__signature__"] = _named_parameters(task)
    definition = define_task(function, **{**options, "name": name_of(path, queue)})
    # `queue_of` is the name under which `pause`, `cancel_all` and the like apply to all queues of the task.
    limits = msgspec.structs.replace(definition.limits, queue_of=name_of(path, "default"))
    # for an `async def`, `_call` applies it
    soft_timeout_s = 0.0 if iscoroutinefunction(task.func) else definition.soft_timeout_s
    definition = dataclasses.replace(definition, limits=limits, soft_timeout_s=soft_timeout_s).attach()
    # This presets the cached property `signature`.
    vars(definition)["signature"] = _PlainSignature(definition.name, function, task)
    return definition


class _PlainSignature(TaskSignature):
    """A signature that converts no arguments. It only names the parameters, for options such as `per`."""

    def __init__(self, name: str, function: Callable[..., Any], task: Any) -> None:
        super().__init__(name, function)
        self._outer = annotations.signature(task.func, follow_wrapped=False)  # a decorator may supply arguments itself
        # a placeholder for Django's context argument, if the task takes one
        self._context = [None] * task.takes_context

    def read_stored(self, packed: bytes, parameters: str = "") -> dict[str, Any]:
        return self.read(self.rebind(packed, parameters))  # plain values lose no field

    def read(self, packed: bytes) -> dict[str, Any]:
        args, kwargs = PLAIN.decode(without_notes(packed))  # Django takes only JSON's types
        self.bind(args, kwargs)
        return {"args": args, "kwargs": kwargs}

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        try:
            self._outer.bind(*self._context, *args, **kwargs)
        except TypeError as error:
            hint = f"it takes {self.stored}"
            raise BadRequest(f"the arguments do not fit {self.title}: {error}", hint=hint) from None
        return {}  # Django has made the arguments plain, so the submitter has no conversion to check

    def call_with(self, values: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        return tuple(values["args"]), values["kwargs"] | {key: values[key] for key in _SUPPLIED}


def _named_parameters(task: Any) -> inspect.Signature:
    """Return the signature of a task's runner. Django converts no argument, so it has no annotations."""
    own = [
        it.replace(annotation=it.empty, default=it.default if _is_plain(it.default) else None)
        # skip Django's context parameter, if the task takes one
        for it in list(annotations.signature(task.func).parameters.values())[task.takes_context :]
    ]
    supplied = [inspect.Parameter(key, inspect.Parameter.KEYWORD_ONLY) for key in _SUPPLIED]
    return inspect.Signature(sorted(own + supplied, key=lambda it: it.kind))


def _is_plain(default: Any) -> bool:
    return default is inspect.Parameter.empty or type(default) in (str, int, float, bool)


def _task_function(path: str, backend: str, queue: str) -> Callable[..., Any]:
    """Return the function of an fdn task. It holds only names, so that a worker process can run it too."""

    def run(*args: Any, _fdn_task: fdn.TaskContext, _fdn_context: fdn.Context, **kwargs: Any) -> Any:
        task = submitted(find_task(path), backend, queue, _fdn_task.priority, _fdn_task.start_at)
        times = {"enqueued_at": _fdn_task.submitted_at, "started_at": time.time()}
        result = new_result(task, _fdn_task.id, "RUNNING", args, kwargs, **times)
        result.worker_ids.extend([_fdn_context.node] * _fdn_task.attempt)
        return _run(result, _fdn_task)

    return run


def _call(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call a task's function. The thread of an `async def` only waits, so its coroutine must get the soft timeout."""
    if iscoroutinefunction(task.func) and (limit := options_of(task.module_path).get("soft_timeout")):
        return async_to_sync(with_soft_timeout(task.func, parse_duration_option("soft_timeout", limit, 0.0)))(
            *args, **kwargs
        )
    return task.call(*args, **kwargs)


def _run(result: Any, own: fdn.TaskContext) -> Any:
    """Call the task between Django's signals. `task_finished` is not sent for an attempt that will be retried."""
    package = package_of(result.task)
    base, signals = package.base, package.signals
    statuses = base.TaskResultStatus
    sender = fdn.django.TaskBackend
    context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
    _current.set(own)
    signals.task_started.send(sender, task_result=result)
    try:
        value = package.as_json(_call(result.task, [*context, *result.args], result.kwargs))
    except (Exception, SystemExit) as error:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        # `_rule` is the task's retry rule. Only a final failure finishes the task.
        if own._rule is None or not own._rule.should_retry(type(error)):
            result.errors.append(base.TaskError(exception_class_path=path, traceback=traceback_text(error)))
            change(result, status=statuses.FAILED, finished_at=timezone.now())
            signals.task_finished.send_robust(sender, task_result=result)
        # `fdn.django.results.error_of` reads the exception's class from this note in the stored traceback.
        error.add_note(CLASS_NOTE + path)
        raise
    change(result, status=statuses.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
    signals.task_finished.send_robust(sender, task_result=result)
    return value
