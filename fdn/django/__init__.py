"""A backend for Django's tasks, and the app that runs them.

Set `TASKS = {"default": {"BACKEND": "fdn.django.TaskBackend"}}`, and start workers with `fdn run fdn.django:worker`.
The backend serves `django.tasks` of Django 6, and the package `django-tasks` for older versions. Each name is imported
at its first use, because `fdn.django.outbox` needs neither of the two.
"""

from typing import TYPE_CHECKING, Any, Final

from fdn import _import_in_turn

if TYPE_CHECKING:
    from fdn.django.backend import TaskBackend, client
    from fdn.django.discovery import autodiscover_tasks
    from fdn.django.running import current_task
    from fdn.django.worker_app import worker

__all__ = ("TaskBackend", "autodiscover_tasks", "client", "current_task", "worker")

_MODULES: Final = {
    "TaskBackend": "backend",
    "autodiscover_tasks": "discovery",
    "client": "backend",
    "current_task": "running",
    "worker": "worker_app",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(_import_in_turn(f"{__name__}.{_MODULES[name]}"), name)
