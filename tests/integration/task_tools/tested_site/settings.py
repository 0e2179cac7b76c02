"""A project with two databases, whose `JOIN` names a cluster that does not run."""

from pathlib import Path

HERE = Path(__file__).parent
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"timeout": 60}}

SECRET_KEY = "test"
TIME_ZONE = "America/New_York"
INSTALLED_APPS = ["fdn.django.outbox"]
DATABASES = {
    "default": SQLITE | {"NAME": HERE / "real", "TEST": {"NAME": "test"}},
    "orders": SQLITE | {"NAME": HERE / "orders"},
}
LOGGING = {"version": 1}  # this disables the existing loggers
TASKS = {
    "default": {
        "BACKEND": "fdn.django.TaskBackend",
        "OPTIONS": {
            "JOIN": f"ipc://{HERE}/none",
            "MODULES": ["jobs"],
            "TASK_OPTIONS": {
                "jobs.nightly": {"cron": "@yearly", "timezone": TIME_ZONE},
                "jobs.in_process": {"processes": 1},
            },
        },
    },
    "outbox": {"BACKEND": "fdn.django.TaskBackend", "OPTIONS": {"OUTBOX": "default"}},
}
