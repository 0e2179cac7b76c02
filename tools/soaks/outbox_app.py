"""The programs of `soak outbox`: a worker, and a web process and a relay for each of Django and SQLAlchemy."""

import asyncio
import contextlib
import dataclasses
import functools
import json
import os
import random
import secrets
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import django
import sqlalchemy as sql
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import fdn
import fdn.django
from fdn.django import outbox
from fdn.django.results import tasks
from fdn.services.outbox.outbox_table import OutboxTable
from fdn.sqlalchemy import TaskOutbox

__all__ = ("django_relay", "record", "sqlalchemy_relay", "worker")

_NAME: Final = "tools.soaks.outbox_app.record"
_DELETE_PAUSE_S: Final = 0.2  # so that most faults strike between a hand-over and its deletion
_ORDER_PAUSE_S: Final = 0.02
_ROLLED_BACK_SHARE: Final = 0.25

# A finished task is forgotten before any fault ends, so no id hides a repeated hand-over.
_options = {"OUTBOX": True, "TASK_DEFAULTS": {"keep": "1s", "retries": 1000, "backoff": 0.2, "backoff_max": 1}}
settings.configure(
    DATABASES={"default": json.loads(os.environ["SOAK_DATABASE"]) | {"CONN_MAX_AGE": None}},
    INSTALLED_APPS=["fdn.django.outbox"],
    TASKS={"default": {"BACKEND": "fdn.django.TaskBackend", "OPTIONS": _options}},
)
django.setup()
_engine = sql.create_engine(os.environ["SOAK_DATABASE_URL"].replace("postgresql:", "postgresql+psycopg:"))
_tenant = _engine.execution_options(schema_translate_map={None: "acme"})
_outbox = TaskOutbox(sql.MetaData())


def _record(order: str) -> None:
    """Note which stored task has run for an order. Two runs of one task have the same time of storing."""
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO runs VALUES (%s, %s)", [order, fdn.django.current_task().submitted_at])


_record.__module__, _, _record.__qualname__ = _NAME.rpartition(".")
record: Any = tasks.task(_record)


def worker() -> fdn.App:
    """Return the app that runs the tasks, without a relay."""
    app = fdn.django.worker()
    app.outboxes.clear()
    return app


def django_relay() -> fdn.App:
    """Return an app that relays through Django's connection."""
    outbox.relay(app := fdn.App("relay"))
    return _with_late_deletions(app)


def sqlalchemy_relay() -> fdn.App:
    """Return an app that relays through SQLAlchemy's engine."""
    _outbox.relay(app := fdn.App("relay"), _engine)
    _outbox.relay(app, _tenant)
    return _with_late_deletions(app)


def _with_late_deletions(app: fdn.App) -> fdn.App:
    def execute(table: OutboxTable, statement: str, values: Sequence[Any]) -> Any:
        time.sleep(_DELETE_PAUSE_S * statement.startswith("DELETE"))
        return table.execute(statement, values)

    app.outboxes[:] = [dataclasses.replace(it, execute=functools.partial(execute, it)) for it in app.outboxes]
    return app


def _order_with_django(order: str, is_rolled_back: bool) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        record.enqueue(order)
        time.sleep(_ORDER_PAUSE_S)
        cursor.execute("INSERT INTO orders VALUES (%s, 'django')", [order])
        transaction.set_rollback(is_rolled_back)


def _order_with_sqlalchemy(order: str, is_rolled_back: bool) -> None:
    def place(session: Session | sql.Connection) -> None:
        _outbox.submit(session, _NAME, order)
        time.sleep(_ORDER_PAUSE_S)
        session.execute(sql.text("INSERT INTO orders VALUES (:order, 'sqlalchemy')"), {"order": order})
        if not is_rolled_back:
            session.commit()

    async def place_async() -> None:
        async with AsyncSession(create_async_engine(_engine.url, poolclass=sql.NullPool)) as session:
            await session.run_sync(place)

    ways: list[Callable[[], Any] | None] = [_engine.connect, lambda: Session(_engine), lambda: Session(_tenant), None]
    if (connect := random.choice(ways)) is None:
        asyncio.run(place_async())
    else:
        with connect() as session:
            place(session)


def _serve(place_order: Callable[[str, bool], None]) -> None:
    """Place orders until the soak ends. This process knows no address of the cluster."""
    parent = os.getppid()
    while os.getppid() == parent:
        is_rolled_back = random.random() < _ROLLED_BACK_SHARE
        try:
            place_order(order := secrets.token_hex(8), is_rolled_back)
            if is_rolled_back:
                with _engine.begin() as session:
                    session.execute(sql.text("INSERT INTO rollbacks VALUES (:order)"), {"order": order})
        except django.db.Error, sql.exc.DBAPIError:
            with contextlib.suppress(django.db.Error):
                connection.close()
            time.sleep(0.1)


if __name__ == "__main__":
    if sys.argv[1] == "migrate":
        call_command("migrate", verbosity=0)
    else:
        _serve(_order_with_django if sys.argv[1] == "django" else _order_with_sqlalchemy)
