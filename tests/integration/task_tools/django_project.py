"""Django tasks, and the checks of a web process that enqueues them. Django's settings are global to a process."""

import asyncio
import contextlib
import datetime
import decimal
import importlib
import os

import django
import pytest
from django.db import transaction
from django.utils import timezone

from fdn.testing import eventually

PACKAGE = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
task = importlib.import_module(PACKAGE).task


@task(priority=7)
def add(a, id=0):
    return a + id


@task
async def repeat(text, times):
    return text * times


@task
def fail():
    raise decimal.InvalidOperation("no number")


@task(takes_context=True)
def second_try(context):
    assert context.attempt == 2
    return context.task_result.id


@task
def pid():
    return os.getpid()


def finished(result):
    eventually("the task ends", lambda: result.refresh() or result.is_finished, 60)
    return result


def check(node_pid):
    django.setup()
    missing = importlib.import_module(f"{PACKAGE}.exceptions").TaskResultDoesNotExist
    added = add.get_result(finished(add.using(queue_name="slow").enqueue(2, id=3)).id)
    assert (added.return_value, added.args, added.kwargs, added.attempts) == (5, [2], {"id": 3}, 1)
    assert (added.task.priority, added.task.queue_name, added.worker_ids) == (7, "slow", ["n1"])
    assert added.enqueued_at <= added.started_at <= added.finished_at <= timezone.now()

    assert finished(asyncio.run(repeat.aenqueue("ab", 50_000))).return_value == "ab" * 50_000
    retried = finished(second_try.enqueue())
    assert retried.return_value == retried.id
    elsewhere = finished(pid.enqueue())
    assert not elsewhere.errors, elsewhere.errors
    assert elsewhere.return_value not in (node_pid, os.getpid())

    failed = finished(fail.enqueue())
    assert (failed.status, failed.errors[0].exception_class) == ("FAILED", decimal.InvalidOperation)
    assert "no number" in failed.errors[0].traceback

    later = add.using(run_after=timezone.now() + datetime.timedelta(hours=1)).enqueue(1)
    with transaction.atomic():
        committed = add.enqueue(1)
        with pytest.raises(missing):
            committed.refresh()
    with contextlib.suppress(KeyError), transaction.atomic():
        undone = add.enqueue(1)
        raise KeyError
    assert finished(committed).return_value == 1
    assert add.get_result(later.id).status == "READY"
    with pytest.raises(missing):
        undone.refresh()
    with pytest.raises(TypeError):
        add.enqueue(object())
