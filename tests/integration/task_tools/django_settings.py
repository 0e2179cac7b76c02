"""The settings of the Django project in `django_project.py`."""

import json
import os

import django

_PROJECT = "tests.integration.task_tools.django_project"
_PACKAGE = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
_CLUSTER = {"JOIN": os.environ.get("PROJECT_NODE"), "CLUSTER": "test"}

USE_TZ = True
TIME_ZONE = "UTC"
INSTALLED_APPS = ["fdn.django.outbox"]
DATABASES = {"default": json.loads(os.environ["TEST_DATABASE"])}
TASKS = {
    "default": {
        "BACKEND": "fdn.django.TaskBackend",
        "QUEUES": ["default", "slow"],
        "OPTIONS": {
            **_CLUSTER,
            "MODULES": [_PROJECT],
            "TASK_OPTIONS": {
                f"{_PROJECT}.second_try": {"retries": 1, "backoff": 0.01},
                f"{_PROJECT}.fail": {"retries": 5, "no_retry": ArithmeticError},
                f"{_PROJECT}.pid": {"processes": 1},
                f"{_PROJECT}.nightly": {"cron": "@yearly", "name": "night", "priority": 500},
                f"{_PROJECT}.alone": {"concurrency": 1},
                f"{_PROJECT}.invoice": {"concurrency": 1, "per": "customer"},
                f"{_PROJECT}.once": {"unique": "key"},
                f"{_PROJECT}.latest": {"unique": "key", "debounce": 0},
                f"{_PROJECT}.stale": {"expires": 0.001},
                f"{_PROJECT}.book": {"per": "account", "ordered": True, "retries": 1, "backoff": "1h"},
                f"{_PROJECT}.notify": {"per": "user", "fair": True, "key_rate": 50, "rate": 99, "shared": "gateway"},
                f"{_PROJECT}.spin": {"soft_timeout": 0.2, "timeout": "5m"},
                f"{_PROJECT}.doze": {"soft_timeout": 0.2, "timeout": "5m"},
            },
        },
    },
    "outbox": {"BACKEND": "fdn.django.TaskBackend", "QUEUES": [], "OPTIONS": {**_CLUSTER, "OUTBOX": "default"}},
    "inline": {"BACKEND": f"{_PACKAGE}.backends.immediate.ImmediateBackend"},
}
