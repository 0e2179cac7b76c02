"""The app that runs a Django project's tasks, and relays its outboxes."""

import contextlib
from collections.abc import Iterable
from typing import Any, Final

from django.conf import settings

import fdn
from fdn.django import outbox
from fdn.django.discovery import installed_task_apps
from fdn.django.project import declared, home_of, import_tasks, listed, options_of, own_backends, queue_of, split_name
from fdn.django.running import define
from fdn.errors import UNANSWERED
from fdn.services.tasks.part import TasksPart
from fdn.services.tasks.worker.task_runner import TaskRunner

__all__ = ("worker",)

_QUEUE_SCAN_INTERVAL_S: Final = 2.0  # the interval of the scan for queues that no setting names


def worker() -> fdn.App:
    """Return an app that runs the tasks of the project in `DJANGO_SETTINGS_MODULE`.

    It imports the module `tasks` of each installed app, the option `MODULES`, and the views. No other code can be run.

    Raises:
        ConfigError: The project has no task for fdn, the options name a task or queue that it lacks, or a `cron`
            needs a time zone.
    """
    import_tasks()
    backends, app = own_backends(), fdn.App("django")
    app._importers.append(installed_task_apps)
    databases = sorted({alias for it in backends for alias in it.outboxes})
    if not backends or not (declared or databases):
        hint = 'set BACKEND to "fdn.django.TaskBackend" in TASKS, and put the tasks into APP/tasks.py or MODULES'
        raise fdn.ConfigError("the Django project has no task for fdn", hint=hint)
    for backend in backends:
        _check(backend)
    _check_time_zones()
    placements = [
        (path, backend.alias, queue)
        for backend in backends
        for path in list(declared)
        for queue in _queues_of(backend, path)
        if _backend_of(path, queue) is backend and queue_of(path, queue) == queue
    ]
    for placement in placements:
        definition = define(*placement)
        if app.tasks.setdefault(definition.name, definition) is not definition:
            raise fdn.ConfigError(f"two tasks have the name {definition.name!r}", hint="correct name=")
    for database in databases:
        outbox.rows(database)  # it raises if the outbox is not installed
        outbox.relay(app, database)
    if open_backends := {it.alias for it in backends if not it.queues and not it.options.get("WORKER_QUEUES")}:
        _follow_queues(app, open_backends)
    return app


def _check(backend: Any) -> None:
    if unknown := [path for path in backend.options.get("TASK_OPTIONS", {}) if path not in declared]:
        raise fdn.ConfigError(f"TASK_OPTIONS names {unknown[0]}, which is no task", hint=f"there are {list(declared)}")
    chosen = listed(backend.options.get("WORKER_QUEUES", ()))
    if backend.queues and (unknown := [queue for queue in chosen if queue not in backend.queues]):
        raise fdn.ConfigError(f"WORKER_QUEUES names {unknown[0]!r}, which is not in QUEUES", hint="add it there")


def _check_time_zones() -> None:
    """Refuse a `cron` that could mean either UTC or `TIME_ZONE`."""
    paths = [path for path in declared if (options := options_of(path)).get("cron") and not options.get("timezone")]
    if paths and settings.TIME_ZONE not in ("UTC", "Etc/UTC"):
        raise fdn.ConfigError(
            f"the cron of {', '.join(paths)} has no time zone, and TIME_ZONE is {settings.TIME_ZONE}",
            hint=f'add "timezone": "{settings.TIME_ZONE}" to its options, or "timezone": "UTC"',
        )


def _queues_of(backend: Any, path: str) -> Iterable[str]:
    """Return the queues of a backend for which this worker declares a task at startup."""
    return sorted(set(listed(backend.options.get("WORKER_QUEUES", ())) or backend.queues or [home_of(path)[1]]))


def _backend_of(path: str, queue: str) -> Any:
    """Return the backend responsible for a task in a queue, or None. The task's own backend is preferred."""
    return next((it for it in (home_of(path)[0], *own_backends()) if not it.queues or queue in it.queues), None)


def _follow_queues(app: fdn.App, aliases: set[str]) -> None:
    """Make each node declare the queues in which tasks are waiting. With empty `QUEUES`, Django allows any queue."""

    @app.every(_QUEUE_SCAN_INTERVAL_S, at_once=True)
    async def follow_django_queues(node: fdn.Node) -> None:
        part, counts = await node._parts.load(TasksPart), []
        with contextlib.suppress(*UNANSWERED):  # an outage is reported by other problems
            counts = await node.tasks.counts()
        for it in counts:
            path, queue = split_name(it.name)
            if (it.waiting or it.scheduled) and path in declared and not part.declares(it.name):
                backend = _backend_of(path, queue)
                if backend is not None and backend.alias in aliases:
                    part.add(define(path, backend.alias, queue), TaskRunner)
