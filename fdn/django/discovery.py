"""Lets an `fdn.App` find the tasks of a Django project, as a Celery app does."""

import importlib

import fdn

__all__ = ("autodiscover_tasks",)


def autodiscover_tasks(app: fdn.App) -> None:
    """Let each node with this app set Django up, and import the views and each installed app's module `tasks`.

    The call itself imports nothing, so models and settings may import the app's module.
    """
    app._importers.append(lambda: importlib.import_module("fdn.django.whole_project").load_project())
