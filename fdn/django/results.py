"""Imports Django's tasks package under either of its names, and builds its `TaskResult` from fdn's data.

The package is `django.tasks` in Django 6, and the backport `django_tasks` otherwise.
"""

import builtins
import dataclasses
import datetime
import importlib
import importlib.util
import os
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from django.conf import settings
from django.utils import timezone

import fdn

__all__ = (
    "CLASS_NOTE",
    "BaseBackend",
    "as_json",
    "base",
    "change",
    "error_of",
    "errors",
    "moment_of",
    "new_result",
    "signals",
    "submitted",
    "tasks",
)

_HAS_SETTINGS: Final = settings.configured or bool(os.environ.get("DJANGO_SETTINGS_MODULE"))
_IS_BACKPORT: Final = importlib.util.find_spec("django.tasks") is None or (
    _HAS_SETTINGS and "django_tasks" in settings.INSTALLED_APPS
)
_PACKAGE: Final = "django_tasks" if _IS_BACKPORT else "django.tasks"
tasks: Any = importlib.import_module(_PACKAGE)
base: Any = importlib.import_module(f"{_PACKAGE}.base")
errors: Any = importlib.import_module(f"{_PACKAGE}.exceptions")
signals: Any = importlib.import_module(f"{_PACKAGE}.signals")
BaseBackend: Any = importlib.import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
as_json: Final = importlib.import_module("django_tasks.utils" if _IS_BACKPORT else "django.utils.json").normalize_json

CLASS_NOTE: Final = "exception class: "  # the note on a task's exception from which `TaskError` takes the class
_PRIORITY_MAX: Final = 100  # Django's


def submitted(task: Any, backend: str, queue: str, priority: int, start_at: float) -> Any:
    """Return a copy of a task with the options that its submitter chose through `using`."""
    priority = max(-_PRIORITY_MAX, min(priority, _PRIORITY_MAX))
    return dataclasses.replace(
        task, backend=backend, queue_name=queue, priority=priority, run_after=moment_of(start_at)
    )


def new_result(task: Any, id: str, status: str, args: Sequence[Any], kwargs: Mapping[str, Any], **times: float) -> Any:
    """Return a `TaskResult`. `times` holds `enqueued_at`, `started_at` and `finished_at`, in seconds since 1970."""
    started_at = moment_of(times.get("started_at", 0.0))
    return tasks.TaskResult(
        task=task,
        id=id,
        status=tasks.TaskResultStatus[status],
        backend=task.backend,
        args=args,
        kwargs=kwargs,
        errors=[],
        worker_ids=[],
        enqueued_at=moment_of(times.get("enqueued_at", 0.0)),
        started_at=started_at,
        last_attempted_at=started_at,
        finished_at=moment_of(times.get("finished_at", 0.0)),
    )


def change(result: Any, **fields: Any) -> None:
    """Change a frozen `TaskResult`, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def error_of(error: str, traceback: str = "") -> Any:
    """Return the `TaskError` of a stored error.

    The exception class comes from the `CLASS_NOTE` in the traceback. An error that the task's function did not raise
    has no such note, so its class is derived from the error's text.
    """
    kind = error.partition(":")[0]
    if noted := re.findall(rf"^[ |]*{CLASS_NOTE}(\S+)$", traceback, re.MULTILINE):
        path = noted[-1]
    elif kind in fdn.__all__:
        path = f"fdn.{kind}"
    else:
        path = f"builtins.{kind}" if hasattr(builtins, kind) else "fdn.Error"
    return base.TaskError(exception_class_path=path, traceback=traceback or error)


def moment_of(at: float) -> Any:
    """Return a timestamp as an aware or naive `datetime`, as `USE_TZ` requires; None for 0."""
    moment = datetime.datetime.fromtimestamp(at, datetime.UTC)
    if not at:
        return None
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())
