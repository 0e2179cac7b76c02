import importlib
from pathlib import Path

import django
from django.db import connections

import fdn
import fdn.django

task = importlib.import_module("django.tasks" if django.VERSION >= (6, 0) else "django_tasks").task
app = fdn.App("site")
fdn.django.autodiscover_tasks(app)


@fdn.shared_task
def greet(text: str) -> str:
    return text


@task
def nightly():
    raise ValueError("no night")


@task
def echo(value):
    return value


@task
def in_thread():
    return [[Path(it.settings_dict["NAME"]).name for it in connections.all()], echo.enqueue(1).id]


@task
def in_process():
    return in_thread.call()
