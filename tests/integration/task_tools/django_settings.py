"""The settings of the Django project in `django_project.py`."""

import os

USE_TZ = True
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = {
    "default": {
        "BACKEND": "fdn.django.TaskBackend",
        "QUEUES": ["default", "slow"],
        "OPTIONS": {
            "JOIN": os.environ.get("PROJECT_NODE"),
            "CLUSTER": "test",
            "MODULES": ["tests.integration.task_tools.django_project"],
            "TASK_OPTIONS": {
                "tests.integration.task_tools.django_project.second_try": {"retries": 1, "backoff": 0.01},
                "tests.integration.task_tools.django_project.pid": {"processes": 1},
            },
        },
    }
}
