"""Importing this module loads the Django project of `DJANGO_SETTINGS_MODULE`.

It is a module, so that a node's worker processes can preload it before any module that needs a model.
"""

import os

import django
from django.apps import apps
from django.utils.module_loading import autodiscover_modules

from fdn.runner.django_imports import import_web_modules

__all__ = ("load_project",)


def load_project() -> None:
    """Set Django up, and import the tasks and the views. Repeated calls are harmless."""
    if not apps.ready:
        django.setup()
    autodiscover_modules("tasks")
    import_web_modules()


if os.environ.get("DJANGO_SETTINGS_MODULE"):
    load_project()
