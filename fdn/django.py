"""A backend for Django's tasks, and the app that runs them.

Set `TASKS = {"default": {"BACKEND": "fdn.django.TaskBackend"}}`, and start workers with `fdn run fdn.django:worker`.
The backend serves `django.tasks` of Django 6, and the package `django-tasks` for older versions.
"""

import datetime
import functools
import importlib
import importlib.util
import os
import secrets
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections, connection, transaction
from django.utils import timezone
from django.utils.module_loading import autodiscover_modules

import fdn
import fdn.sync

__all__ = ("TaskBackend", "worker")

_IS_BACKPORT: Final = importlib.util.find_spec("django.tasks") is None or "django_tasks" in settings.INSTALLED_APPS
_PACKAGE: Final = "django_tasks" if _IS_BACKPORT else "django.tasks"
_tasks: Any = importlib.import_module(_PACKAGE)
_base: Any = importlib.import_module(f"{_PACKAGE}.base")
_errors: Any = importlib.import_module(f"{_PACKAGE}.exceptions")
_signals: Any = importlib.import_module(f"{_PACKAGE}.signals")
_Backend: Any = importlib.import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
_as_json: Final = importlib.import_module("django_tasks.utils" if _IS_BACKPORT else "django.utils.json").normalize_json

_OPTIONS: Final = (
    "JOIN",
    "CLUSTER",
    "KEY_FILE",
    "ENQUEUE_ON_COMMIT",
    "MODULES",
    "WORKER_QUEUES",
    "TASK_DEFAULTS",
    "TASK_OPTIONS",
)
_QUEUE_MARK: Final = ".on-"  # no Python identifier has a dash
_CLASS_NOTE: Final = "exception class: "  # the note on a task's exception from which `TaskError` takes the class
_STATUSES: Final = {"running": "RUNNING", "succeeded": "SUCCESSFUL", "failed": "FAILED", "cancelled": "FAILED"}

_declared: dict[str, Any] = {}  # Django's tasks in the imported modules, by module path
_clients: dict[
    tuple[int, str], "fdn.sync.Client"
] = {}  # by process and options; Django makes a backend for each thread
_clients_lock: Final = threading.Lock()


class TaskBackend(_Backend):  # type: ignore[misc]
    """Stores Django's tasks in an fdn cluster. `docs/how-to/django-tasks.md` describes the `OPTIONS`."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        if unknown := [name for name in self.options if name not in _OPTIONS]:
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}] has the option {unknown[0]!r}; expected {', '.join(_OPTIONS)}"
            )

    def validate_task(self, task: Any) -> None:
        """Check a task, and remember it. Django calls this method for each `@task`."""
        super().validate_task(task)
        _declared.setdefault(task.module_path, task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Store a task. Inside `atomic`, the task is stored when the transaction commits."""
        self.validate_task(task)
        result = _result(task, secrets.token_hex(16), "READY", args, kwargs)
        at = task.run_after and (task.run_after if timezone.is_aware(task.run_after) else _aware(task.run_after))

        def store() -> None:
            name = _name(task.module_path, task.queue_name)
            order = {"id": result.id, "at": at, "priority": int(task.priority)}
            self._client.submit(name, *result.args, kwargs=result.kwargs, **order)
            _set(result, enqueued_at=timezone.now())
            _signals.task_enqueued.send(type(self), task_result=result)

        if self.options.get("ENQUEUE_ON_COMMIT", True) and connection.in_atomic_block:
            transaction.on_commit(store)
        else:
            store()
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the `TaskResult` of an id, or raise `TaskResultDoesNotExist`."""
        try:
            info = self._client.tasks.get(str(result_id))
        except (fdn.NotFound, fdn.BadRequest):
            raise _errors.TaskResultDoesNotExist(result_id) from None
        path, _, queue = info.name.partition(_QUEUE_MARK)
        if (declared := _find(path)) is None:
            raise _errors.TaskResultDoesNotExist(f"{result_id} belongs to {path}, which is no task of this project")
        task = declared.using(priority=info.priority, queue_name=queue or "default", backend=self.alias)
        result = _result(task, info.id, _STATUSES.get(info.state, "READY"), info.args, info.kwargs)
        times = {"enqueued_at": info.submitted_at, "started_at": info.started_at, "finished_at": info.finished_at}
        _set(result, **{name: _moment(at) for name, at in times.items()}, last_attempted_at=_moment(info.started_at))
        result.worker_ids.extend([info.node] * info.attempts)
        if info.state == "succeeded":
            is_large = info.result is None and info.result_bytes > 1
            _set(result, _return_value=self._client.tasks.run(info.name, info.id).result() if is_large else info.result)
        elif info.error or info.state == "cancelled":
            _, note, path = info.traceback.rstrip().rpartition(_CLASS_NOTE)
            own = "fdn.Cancelled" if info.state == "cancelled" else "fdn.Error"
            trace = info.traceback or info.error
            result.errors.append(_base.TaskError(exception_class_path=path if note else own, traceback=trace))
        return result

    @property
    def _client(self) -> "fdn.sync.Client":
        """The client of this process. A client does not survive a fork."""
        join, cluster, key_file = given = [self.options.get(name) for name in ("JOIN", "CLUSTER", "KEY_FILE")]
        key = (os.getpid(), repr(given))
        with _clients_lock:
            if key not in _clients:
                options = {name: value for name, value in (("cluster", cluster), ("key_file", key_file)) if value}
                _clients[key] = fdn.sync.Client(*_listed(join or ()), **options)
            return _clients[key]


def worker() -> fdn.App:
    """Return an app that runs the tasks of the project in `DJANGO_SETTINGS_MODULE`.

    It imports the module `tasks` of each installed app, and each of the option `MODULES`. No other code can be run.

    Raises:
        ConfigError: The project has no task with this backend, or the options name a task or queue that it lacks.
    """
    backends, app = _import_tasks(), fdn.App("django")
    for backend in backends:
        own = {path: task for path, task in _declared.items() if task.backend == backend.alias}
        options, queues = backend.options.get("TASK_OPTIONS", {}), _listed(backend.options.get("WORKER_QUEUES", ()))
        if unknown := [path for path in options if path not in own]:
            raise fdn.ConfigError(f"TASK_OPTIONS names {unknown[0]}, which is no task", hint=f"there are {list(own)}")
        if backend.queues and (unknown := [queue for queue in queues if queue not in backend.queues]):
            raise fdn.ConfigError(f"WORKER_QUEUES names {unknown[0]!r}, which is not in QUEUES", hint="add it there")
        for path, task in own.items():
            for queue in queues or sorted({task.queue_name, *backend.queues}):
                declared = {**backend.options.get("TASK_DEFAULTS", {}), **options.get(path, {})}
                app.task(name=_name(path, queue), **declared)(_runner(path, queue))
    if not any(task.backend == backend.alias for task in _declared.values() for backend in backends):
        hint = 'set BACKEND to "fdn.django.TaskBackend" in TASKS, and put the tasks into APP/tasks.py or MODULES'
        raise fdn.ConfigError("the Django project has no task for fdn", hint=hint)
    return app


def _runner(path: str, queue: str) -> Callable[..., Any]:
    """Return the function of an fdn task. It holds only names, so that a worker process can run it too."""

    def run(*args: Any, _fdn_task: fdn.TaskContext, _fdn_context: fdn.Context, **kwargs: Any) -> Any:
        result = _result(_find(path).using(queue_name=queue), _fdn_task.id, "RUNNING", args, kwargs)
        result.worker_ids.extend([_fdn_context.node] * _fdn_task.attempt)
        _set(result, started_at=timezone.now(), last_attempted_at=timezone.now())
        try:
            return _run(result)
        finally:
            close_old_connections()

    return run


def _run(result: Any) -> Any:
    """Call the task between Django's signals."""
    task, statuses = result.task, _tasks.TaskResultStatus
    context = [_tasks.TaskContext(task_result=result)] if task.takes_context else []
    _signals.task_started.send(TaskBackend, task_result=result)
    try:
        value = _as_json(task.call(*context, *result.args, **result.kwargs))
    except Exception as error:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        result.errors.append(_base.TaskError(exception_class_path=path, traceback=traceback.format_exc()))
        _set(result, status=statuses.FAILED, finished_at=timezone.now())
        _signals.task_finished.send_robust(TaskBackend, task_result=result)
        error.add_note(_CLASS_NOTE + path)
        raise
    _set(result, status=statuses.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
    _signals.task_finished.send_robust(TaskBackend, task_result=result)
    return value


@functools.cache
def _import_tasks() -> list[TaskBackend]:
    """Import the project's tasks, and return the backends of this module."""
    if not apps.ready:
        django.setup()
    autodiscover_modules("tasks")
    backends = [backend for backend in _tasks.task_backends.all() if isinstance(backend, TaskBackend)]
    for backend in backends:
        for module in _listed(backend.options.get("MODULES", ())):
            importlib.import_module(module)
    return backends


def _find(path: str) -> Any:
    if path not in _declared:
        _import_tasks()
    return _declared.get(path)


def _name(path: str, queue: str) -> str:
    return path if queue == "default" else f"{path}{_QUEUE_MARK}{queue}"


def _listed(names: str | Sequence[str]) -> list[str]:
    return names.replace(",", " ").split() if isinstance(names, str) else list(names)


def _result(task: Any, result_id: str, status: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    times = dict.fromkeys(("enqueued_at", "started_at", "finished_at", "last_attempted_at"))
    facts = {"id": result_id, "status": _tasks.TaskResultStatus[status], "backend": task.backend}
    return _tasks.TaskResult(task=task, args=args, kwargs=kwargs, errors=[], worker_ids=[], **facts, **times)


def _set(result: Any, **fields: Any) -> None:
    """Change a frozen `TaskResult`, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def _aware(moment: datetime.datetime) -> Any:
    return timezone.make_aware(moment, timezone.get_default_timezone())


def _moment(at: float) -> Any:
    """Return a time in the form that `USE_TZ` asks for, or None for 0."""
    moment = datetime.datetime.fromtimestamp(at, datetime.UTC)
    return None if not at else moment if settings.USE_TZ else timezone.make_naive(moment)
