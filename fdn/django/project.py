"""The tasks and the backends of a Django project, and the names that its tasks have in the cluster.

Django lets each call choose a queue with `using`. In the cluster, each pair of task and queue is a task of its own. The
task `shop.tasks.bill` keeps that name in the queue `default`, and is `shop.tasks.bill.on-slow` in the queue `slow`.

A task's *path* is its `module_path`. Its *home* is the backend and the queue that it declares, or a substitute if fdn
cannot use those.
"""

import functools
import importlib
import re
import sys
from collections.abc import Sequence
from typing import Any, Final

import django
from django.apps import apps
from django.utils.module_loading import autodiscover_modules

import fdn.django
from fdn.django.results import imported_packages, tasks
from fdn.runner.django_imports import import_web_modules

__all__ = (
    "declared",
    "find_task",
    "home_of",
    "import_tasks",
    "listed",
    "name_of",
    "options_of",
    "own_backends",
    "queue_of",
    "split_name",
)

_QUEUE_MARK: Final = ".on-"  # no Python identifier has a dash
_HEX_MARK: Final = ".on--x"  # precedes a hex-encoded queue name, for characters that a task name cannot contain

# These options compare the calls of one function with each other, so all its calls need one task name and queue.
_KEYED: Final = ("per", "unique", "debounce")

declared: dict[str, Any] = {}  # Django's tasks in the imported modules, by module path


def own_backends() -> list[Any]:
    """Return the project's backends that store their tasks in fdn."""
    return [it for it in tasks.task_backends.all() if isinstance(it, fdn.django.TaskBackend)]


@functools.cache
def import_tasks() -> None:
    """Import the project's tasks. Those of other backends count too, because `using` can bring them here."""
    if not apps.ready:
        django.setup()
    autodiscover_modules("tasks")
    for backend in own_backends():
        for name in listed(backend.options.get("MODULES", ())):
            importlib.import_module(name)
    import_web_modules()
    kinds = tuple(it.base.Task for it in imported_packages())
    for module in list(sys.modules.values()):
        for value in list(getattr(module, "__dict__", {}).values()):
            if issubclass(type(value), kinds):  # `isinstance` would evaluate a lazy object
                declared.setdefault(value.module_path, value)


def find_task(path: str) -> Any:
    """Return the task with a module path, or None."""
    if path not in declared:
        import_tasks()
    return declared.get(path)


def home_of(path: str) -> tuple[Any, str]:
    """Return the backend whose defaults a task takes, and the queue of its schedule."""
    task, backends = declared[path], own_backends()
    backend = next((it for it in backends if it.alias == task.backend), backends[0])
    is_allowed = not backend.queues or task.queue_name in backend.queues
    return backend, task.queue_name if is_allowed else min(backend.queues)


def options_of(path: str) -> dict[str, Any]:
    """Return the options of `@app.task` for a task."""
    home = home_of(path)[0]
    options = dict(home.options.get("TASK_DEFAULTS", {}))
    for backend in (*own_backends(), home):
        options |= backend.options.get("TASK_OPTIONS", {}).get(path, {})
    return options


def queue_of(path: str, wanted: str) -> str:
    """Return the queue that takes a task for which `using` has chosen `wanted`."""
    options = options_of(path)
    is_keyed = any(options.get(key) not in (None, "") and options[key] is not False for key in _KEYED)
    return home_of(path)[1] if is_keyed else wanted


def name_of(path: str, queue: str) -> str:
    """Return the name under which the cluster stores a task's calls in one queue."""
    name = _renamed().get(path, path)
    if queue == "default":
        return name
    is_plain = re.fullmatch(r"[\w-]+(\.[\w-]+)*", queue)
    return f"{name}{_QUEUE_MARK}{queue}" if is_plain else f"{name}{_HEX_MARK}{queue.encode().hex()}"


def split_name(name: str) -> tuple[str, str]:
    """Return the module path and the queue of a name in the cluster."""
    stem, _, queue = name.partition(_QUEUE_MARK)
    path = next((path for path, it in _renamed().items() if it == stem), stem)
    if re.fullmatch("-x([0-9a-f]{2})*", queue):
        return path, bytes.fromhex(queue[2:]).decode(errors="replace")
    return path, queue or "default"


def listed(names: str | Sequence[str]) -> list[str]:
    """Return the entries of an option that is a list, or a text with commas."""
    return names.replace(",", " ").split() if isinstance(names, str) else list(names)


def _renamed() -> dict[str, str]:
    """Return the names that `TASK_OPTIONS` gives to tasks, by module path."""
    entries = tasks.task_backends.settings.values()
    given = (it for entry in entries for it in entry.get("OPTIONS", {}).get("TASK_OPTIONS", {}).items())
    return {path: options["name"] for path, options in given if options.get("name")}
