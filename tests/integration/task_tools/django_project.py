"""Django tasks, and the checks of a web process that enqueues them. Django's settings are global to a process."""

import asyncio
import contextlib
import datetime
import decimal
import functools
import importlib
import os
import time

import django
import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.utils import timezone

import fdn.django
from fdn.django import outbox
from fdn.testing import eventually

PACKAGE = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
task = importlib.import_module(PACKAGE).task
announced = []  # in the worker
importlib.import_module(f"{PACKAGE}.signals").task_finished.connect(
    lambda task_result, **_: announced.append([task_result.id, task_result.status]), weak=False
)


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


@task
def announcements(id):
    return [status for it, status in announced if it == id]


@task
def fail_twice():
    raise ExceptionGroup("two have failed", [ValueError(1), KeyError(2)])


@task(backend="inline", takes_context=True)
def describe(context, first, second=0):
    fdn.django.current_task().progress(1, 2)
    return facts_of(context.task_result)


@task
def nightly():
    pass


def hold(key):
    """Fail if another run holds the key. The session's end releases it."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_try_advisory_lock(hashtext(%s)), pg_sleep(0.1)", [key])
        assert cursor.fetchone()[0]
        cursor.execute("SELECT pg_advisory_unlock_all()")


def with_rate(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, rate=19, **kwargs))


@task
def alone():
    hold("alone")


@task
@with_rate
def invoice(customer, rate):
    hold(customer)
    return rate


@task
def once(key, version):
    return version


@task
def latest(key, version):
    return version


@task
def stale():
    pass


@task(takes_context=True)
def book(context, account, is_refused=False):
    if is_refused and context.attempt == 1:
        raise fdn.RetryAfter(0.3)
    return time.monotonic()


@task
def notify(user="all"):
    return user


@task
def spin():
    with contextlib.suppress(fdn.SoftTimeout):
        while True:
            pass
    return "cleaned up"


@task
async def doze():
    with contextlib.suppress(fdn.SoftTimeout):
        await asyncio.Event().wait()
    return "cleaned up"


def facts_of(result):
    task = result.task
    times = [it and round(it.timestamp()) for it in (task.run_after, result.enqueued_at)]
    return [task.priority, task.queue_name, task.backend, result.backend, result.args, result.kwargs, *times]


def finished(result):
    eventually("the task ends", lambda: result.refresh() or result.is_finished, 60)
    return result


def check(node_pid):
    django.setup()
    call_command("makemigrations", "--check", verbosity=0)
    call_command("migrate", verbosity=0)
    check_results(node_pid)
    if connection.vendor == "postgresql":  # these checks need its locks and its concurrent transactions
        check_options()
        check_keys_and_times()
        check_outbox()


def check_options():
    counts = {it.name: it for it in fdn.django.client().tasks.counts()}
    assert [name for name, it in counts.items() if it.schedule] == ["night"]
    with pytest.raises(fdn.BadRequest, match="add is a task of Django"):
        fdn.django.client().submit(add, 1)
    assert fdn.django.client().submit(add.module_path, decimal.Decimal(1), "0").result(60) == "10"
    assert fdn.django.client().tasks.get(finished(nightly.enqueue()).id).priority == 500

    queues = ("default", "slow") * 2
    results = [alone.using(queue_name=it).enqueue() for it in queues]
    results += [invoice.enqueue(customer="ann") for _ in queues]
    with pytest.raises(fdn.BadRequest, match="one queue"):
        invoice.using(queue_name="slow").enqueue(customer="ann")
    assert [finished(it).return_value for it in results] == [None] * 4 + [19] * 4

    assert finished(add.enqueue(1, 2, 3)).errors[0].exception_class is fdn.BadRequest
    assert finished(fail_twice.enqueue()).errors[0].exception_class is ExceptionGroup


def check_keys_and_times():
    tasks = fdn.django.client().tasks
    for merging, version in ((once, 1), (latest, 2)):
        tasks.pause(merging.module_path)
        first = merging.enqueue("home", 1)
        second = merging.enqueue(key="home", version=2)
        with transaction.atomic():
            third = merging.enqueue("home", 2)
        eventually("the outbox is empty", lambda: not outbox.rows().exists(), 60)
        assert merging.get_result(third.id).id == first.id
        tasks.resume(merging.module_path)
        assert (second.id, finished(first).return_value) == (first.id, version)

    tasks.pause(alone.module_path)
    held = [alone.using(queue_name=it).enqueue() for it in ("default", "slow")]
    assert (
        tasks.cancel_all(alone.module_path, state="waiting")
        == tasks.retry_all(alone.module_path, state="cancelled")
        == 2
    )
    tasks.resume(alone.module_path)
    assert [finished(it).status for it in held] == ["SUCCESSFUL"] * 2

    tasks.pause(stale.module_path)
    assert finished(stale.enqueue()).errors[0].exception_class is fdn.Cancelled

    first, second = book.enqueue("ann", is_refused=True), book.enqueue("ann")
    assert finished(first).return_value < finished(second).return_value
    assert first.attempts == 2

    results = [notify.enqueue(), notify.enqueue("bob"), spin.enqueue(), doze.enqueue()]
    assert [finished(it).return_value for it in results] == ["all", "bob", "cleaned up", "cleaned up"]


def check_outbox():
    earlier = timezone.now() - datetime.timedelta(seconds=5)
    chosen = describe.using(backend="outbox", queue_name="not in the settings!", priority=-3, run_after=earlier)
    with contextlib.suppress(KeyError), transaction.atomic():
        undone = chosen.enqueue(0)
        raise KeyError
    with transaction.atomic():
        result = chosen.enqueue(1, second=2)
        by_name = outbox.submit(f"{__name__}.add", 1, kwargs={"id": 5})
        waiting = chosen.get_result(result.id)
    wanted = [-3, "not in the settings!", "outbox", "outbox", [1], {"second": 2}, round(earlier.timestamp())]
    assert (waiting.status, facts_of(waiting)[:-1]) == ("READY", wanted)
    stored = chosen.get_result(finished(result).id)
    assert (stored.return_value, facts_of(stored)[:-1]) == (facts_of(stored), wanted)
    assert fdn.django.client().tasks.get(result.id).progress.done == 1
    eventually("the outbox is empty", lambda: not outbox.rows().exists(), 60)
    assert finished(add.get_result(by_name)).return_value == 6
    with pytest.raises(fdn.NotFound):
        fdn.django.client().tasks.get(undone.id)


def check_results(node_pid):
    missing = importlib.import_module(f"{PACKAGE}.exceptions").TaskResultDoesNotExist
    added = add.get_result(finished(add.using(queue_name="slow").enqueue(2, id=3)).id)
    assert (added.return_value, added.args, added.kwargs, added.attempts) == (5, [2], {"id": 3}, 1)
    large = repeat.get_result(finished(repeat.enqueue("x" * 20_000, times=0)).id)
    assert (large.args, large.kwargs) == (["x" * 20_000], {"times": 0})
    assert (added.task.priority, added.task.queue_name, added.worker_ids) == (7, "slow", ["n1"])
    assert added.enqueued_at <= added.started_at <= added.finished_at <= timezone.now()

    assert finished(asyncio.run(repeat.aenqueue("ab", 50_000))).return_value == "ab" * 50_000
    retried = finished(second_try.enqueue())
    assert retried.return_value == retried.id
    assert finished(announcements.enqueue(retried.id)).return_value == ["SUCCESSFUL"]
    elsewhere = finished(pid.enqueue())
    assert not elsewhere.errors, elsewhere.errors
    assert elsewhere.return_value not in (node_pid, os.getpid())

    failed = finished(fail.enqueue())
    assert (failed.status, failed.errors[0].exception_class) == ("FAILED", decimal.InvalidOperation)
    assert "no number" in failed.errors[0].traceback
    assert finished(announcements.enqueue(failed.id)).return_value == ["FAILED"]

    later = add.using(run_after=timezone.now() + datetime.timedelta(hours=1)).enqueue(1)
    with transaction.atomic():
        committed = add.enqueue(1)
        assert add.get_result(committed.id).status == "READY"
    with contextlib.suppress(KeyError), transaction.atomic():
        undone = add.enqueue(1)
        raise KeyError
    assert finished(committed).return_value == 1
    assert add.get_result(later.id).status == "READY"
    with pytest.raises(missing):
        undone.refresh()
    with pytest.raises(TypeError):
        add.enqueue(object())
