"""Finds Django's tasks package under either of its names, and builds its `TaskResult` from fdn's data.

The package is `django.tasks` in Django 6, and the backport is `django_tasks`. A project can use both. Each has its own
classes, signals and errors, so a task gets those of the package that has declared it.
"""

import builtins
import dataclasses
import datetime
import functools
import importlib
import importlib.util
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from django.conf import settings
from django.utils import timezone

import fdn

__all__ = (
    "CLASS_NOTE",
    "BaseBackend",
    "TasksPackage",
    "change",
    "error_of",
    "imported_packages",
    "moment_of",
    "new_result",
    "package_of",
    "submitted",
    "tasks",
)

_NAMES: Final = ("django.tasks", "django_tasks")
# Either package reads the setting `TASKS`, and has a base for backends.
tasks: Any = importlib.import_module(_NAMES[importlib.util.find_spec("django.tasks") is None])
BaseBackend: Any = importlib.import_module(f"{tasks.__name__}.backends.base").BaseTaskBackend

CLASS_NOTE: Final = "exception class: "  # the note on a task's exception from which `TaskError` takes the class
_PRIORITY_MAX: Final = 100  # Django's


class TasksPackage:
    """The modules of one of the two packages."""

    def __init__(self, name: str) -> None:
        self.backends: Any = importlib.import_module(name).task_backends
        self.base: Any = importlib.import_module(f"{name}.base")
        self.base_backend: Any = importlib.import_module(f"{name}.backends.base").BaseTaskBackend
        self.errors: Any = importlib.import_module(f"{name}.exceptions")
        self.signals: Any = importlib.import_module(f"{name}.signals")
        self.as_json: Any = importlib.import_module(
            "django_tasks.utils" if name == "django_tasks" else "django.utils.json"
        ).normalize_json


_package: Final = functools.cache(TasksPackage)


def imported_packages() -> list[TasksPackage]:
    """Return the packages that this process has imported. Only those can have tasks."""
    return [_package(name) for name in _NAMES if name in sys.modules]


def package_of(task: Any) -> TasksPackage:
    """Return the package of a task's class."""
    return next(it for it in imported_packages() if isinstance(task, it.base.Task))


def submitted(task: Any, backend: str, queue: str, priority: int, start_at: float) -> Any:
    """Return a copy of a task with the options that its submitter chose through `using`."""
    priority = max(-_PRIORITY_MAX, min(priority, _PRIORITY_MAX))
    return dataclasses.replace(
        task, backend=backend, queue_name=queue, priority=priority, run_after=moment_of(start_at)
    )


def new_result(task: Any, id: str, status: str, args: Sequence[Any], kwargs: Mapping[str, Any], **times: float) -> Any:
    """Return a `TaskResult`. `times` holds `enqueued_at`, `started_at` and `finished_at`, in seconds since 1970."""
    started_at = moment_of(times.get("started_at", 0.0))
    base = package_of(task).base
    return base.TaskResult(
        task=task,
        id=id,
        status=base.TaskResultStatus[status],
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


def error_of(task: Any, error: str, traceback: str = "") -> Any:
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
    return package_of(task).base.TaskError(exception_class_path=path, traceback=traceback or error)


def moment_of(at: float) -> Any:
    """Return a timestamp as an aware or naive `datetime`, as `USE_TZ` requires; None for 0."""
    moment = datetime.datetime.fromtimestamp(at, datetime.UTC)
    if not at:
        return None
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())
