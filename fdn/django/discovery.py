"""Lets an `fdn.App` find the tasks of a Django project, as a Celery app does."""

import functools
import importlib
import logging
import sys

import fdn
from fdn.declarations import AppContents
from fdn.services.tasks.face.task_methods import declaring_apps

__all__ = ("autodiscover_tasks", "installed_task_apps")

_log = logging.getLogger(__name__)


def autodiscover_tasks(app: fdn.App) -> None:
    """Make each node with this app set Django up, and import the views and each installed app's module `tasks`.

    The call itself imports nothing, so models and settings may import the app's module. The node runs the tasks of this
    app and those of `fdn.shared_task`. At its start, it reports the tasks of other apps. It also relays each outbox
    that a backend in `TASKS` uses.
    """
    app._importers.append(functools.partial(_discover, app))


def installed_task_apps() -> list[AppContents]:
    """Return the apps of fdn that have a task in one of Django's installed apps."""
    app_config_of = importlib.import_module("django.apps").apps.get_containing_app_config
    declared = [(app, app.tasks.get(name)) for name, app in declaring_apps.items()]
    return [app for app, task in declared if task is not None and app_config_of(task.function.__module__ or "")]


def _discover(app: fdn.App) -> list[AppContents]:
    importlib.import_module("fdn.django.whole_project").load_project()
    _warn_about_celery_tasks()
    _relay_outboxes(app)
    return installed_task_apps()


def _relay_outboxes(app: fdn.App) -> None:
    """Declare the missing relays."""
    if not importlib.import_module("django.apps").apps.is_installed("fdn.django.outbox"):
        return
    outbox = importlib.import_module("fdn.django.outbox")
    for using in outbox._configured():
        if not any(outbox._reads(it, using) for it in app.outboxes):
            outbox.relay(app, using)


@functools.cache
def _warn_about_celery_tasks() -> None:
    """Warn once about the tasks of the installed apps that are declared with Celery, which fdn does not run."""
    configs = importlib.import_module("django.apps").apps.get_app_configs()
    names = [
        f"{module.__name__}.{name}"
        for module in filter(None, (sys.modules.get(f"{it.name}.tasks") for it in configs))
        for name, value in vars(module).items()
        if type(value).__module__ == "celery.local" and not name.startswith("current_")  # such as `current_app`
    ]
    if names:
        _log.warning(
            "note: this node does not run %s, because they are Celery's tasks; declare them with @fdn.shared_task",
            ", ".join(names),
        )
