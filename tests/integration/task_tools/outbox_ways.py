"""Each way of making a session and a transaction, from the manuals of SQLAlchemy and Django.

A way calls `submit(session)` in a transaction, and then raises `Rollback` or commits. The program gets a database's
URL, runs each way once with each end beside a relay, and prints the tasks that ran.
"""

import asyncio
import contextlib
import json
import sys
import types

import django
import sqlalchemy as sql
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as aio

import fdn.sync
from fdn.django import outbox as django_outbox
from fdn.services.outbox.settings import OutboxSettings
from fdn.sqlalchemy import TaskOutbox
from fdn.testing import eventually

ASYNC_DRIVERS = {"sqlite": "sqlite+aiosqlite", "postgresql": "postgresql+psycopg", "mysql": "mysql+asyncmy"}
WAYS = {}


class Base(orm.DeclarativeBase):
    pass


class Rollback(Exception):
    pass


outbox = TaskOutbox(Base.metadata)


def way(function):
    WAYS[function.__name__] = function


@way
def engine_begin(db, submit):
    with db.engine.begin() as connection:
        submit(connection)


@way
def commit_as_you_go(db, submit):
    with db.engine.connect() as connection:
        submit(connection)
        connection.commit()


@way
def session_begin(db, submit):
    with orm.Session(db.engine) as session, session.begin():
        submit(session)


@way
def sessionmaker(db, submit):
    with orm.sessionmaker(db.engine).begin() as session:
        submit(session)


@way
def scoped_session(db, submit):
    session = orm.scoped_session(orm.sessionmaker(db.engine))
    try:
        submit(session)
        session.commit()
    finally:
        session.remove()


@way
def binds(db, submit):
    with orm.Session(binds={Base: db.engine}) as session, session.begin():
        submit(session)


@way
def custom_routing(db, submit):
    class RoutingSession(orm.Session):
        def get_bind(self, mapper=None, clause=None):
            return db.engine

    with RoutingSession() as session, session.begin():
        submit(session)


@way
def savepoint(db, submit):
    with orm.Session(db.engine) as session, session.begin(), contextlib.suppress(Rollback), session.begin_nested():
        submit(session)


@way
def joined_transaction(db, submit):
    with db.engine.begin() as connection, orm.Session(connection, join_transaction_mode="create_savepoint") as session:
        submit(session)
        session.commit()


@way
def tenant_with_relay(db, submit):
    with orm.Session(db.tenant("acme")) as session, session.begin():
        submit(session)


@way
def tenant_without_relay(db, submit):
    with orm.Session(db.engine) as session, session.begin():
        session.connection(execution_options={"schema_translate_map": {None: "bolt"}})
        submit(session)


@way
async def async_session(db, submit):
    async with aio.async_sessionmaker(db.async_engine).begin() as session:
        await session.run_sync(submit)


@way
async def async_connection(db, submit):
    async with db.async_engine.begin() as connection:
        await connection.run_sync(submit)


@way
async def async_scoped_session(db, submit):
    session = aio.async_scoped_session(aio.async_sessionmaker(db.async_engine), asyncio.current_task)
    try:
        for unfit in (session, session()):
            with contextlib.suppress(fdn.BadRequest):
                outbox.submit(unfit, "note", "through an asynchronous session")
                raise AssertionError("the session was not refused")
        await session().run_sync(submit)
        await session.commit()
    finally:
        await session.remove()


@way
def django_atomic(db, submit):
    with transaction.atomic():
        submit(None)


@way
def django_savepoint(db, submit):
    with transaction.atomic(), contextlib.suppress(Rollback), transaction.atomic():
        submit(None)


@way
def django_manual_commit(db, submit):
    transaction.set_autocommit(False)
    try:
        submit(None)
        transaction.commit()
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


@way
async def django_async(db, submit):
    await sync_to_async(transaction.atomic(submit))(None)


def prepare(url):
    engine = sql.create_engine(url)
    database = {"ENGINE": f"django.db.backends.{engine.name}", "NAME": url.database}
    if engine.name == "sqlite":
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database}

        @sql.event.listens_for(engine, "connect")
        def connect(connection, record):
            connection.isolation_level = None  # real transactions, as SQLAlchemy advises
            for schema in ("acme", "bolt"):
                connection.execute(f"ATTACH ? AS {schema}", [f"{url.database}.{schema}"])

        sql.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    else:
        database |= {"HOST": url.host, "PORT": url.port, "USER": url.username}
        with engine.begin() as connection:
            for schema in ("acme", "bolt"):
                connection.execute(sql.schema.CreateSchema(schema, if_not_exists=True))
    if engine.name == "mysql":
        import pymysql

        pymysql.install_as_MySQLdb()
    settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["fdn.django.outbox"])
    django.setup()
    call_command("migrate", verbosity=0)
    db = types.SimpleNamespace(
        engine=engine,
        async_engine=aio.create_async_engine(url.set(drivername=ASYNC_DRIVERS[engine.name]), poolclass=sql.NullPool),
        tenant=lambda schema: engine.execution_options(schema_translate_map={None: schema}),
    )
    for schema in ("acme", "bolt"):
        Base.metadata.create_all(db.tenant(schema))
    return db


def play(db, relay, name, is_committed):
    def submit(session):
        if session is None:
            django_outbox.submit("note", f"{name} {relay} {is_committed}")
        else:
            outbox.submit(session, "note", f"{name} {relay} {is_committed}")
        if not is_committed:
            raise Rollback

    with contextlib.suppress(Rollback):
        if asyncio.iscoroutine(started := WAYS[name](db, submit)):
            asyncio.run(started)


def relayed(db, relay):
    """Return the runs of all ways, and the outbox's problems."""
    app, runs = fdn.App(), []
    for name in ("note", "Note"):  # two names for a collation that ignores case

        @app.task(name=name, keep="1s")
        async def note(text: str, task: fdn.TaskContext) -> None:
            runs.append(f"{task.name}: {text}")

    outbox.relay(app, db.tenant("acme"))
    if relay == "django":
        django_outbox.relay(app)
    else:
        outbox.relay(app, db.engine)
    for name in WAYS:
        play(db, relay, name, False)
        play(db, relay, name, True)
    with db.engine.begin() as connection:
        outbox.submit(connection, "Note", relay)
    with contextlib.ExitStack() as stack:
        if db.engine.name != "sqlite":  # an open transaction delays no committed row
            outbox.submit(stack.enter_context(db.engine.connect()), "note", "never committed")
        parts = {"outbox": OutboxSettings(interval_s=0.02, batch_max=7)}
        node = stack.enter_context(fdn.sync.Node(app, data_dir=":temp:", parts=parts))
        with contextlib.suppress(AssertionError):
            eventually("all rows are deleted", lambda: len(runs) > len(WAYS) and not rows_left(db), 30)
        return [*runs, *(it.sentence for it in node.problems.ls() if "outbox" in it.kind), *["a row"] * rows_left(db)]


def rows_left(db):
    count = 0
    for engine in (db.engine, db.tenant("acme"), db.tenant("bolt")):
        with engine.connect() as connection:
            count += len(connection.execute(outbox.table.select()).all())
    return count


if __name__ == "__main__":
    prepared = prepare(sql.make_url(sys.argv[1]))
    print(json.dumps([it for relay in ("sqlalchemy", "django") for it in relayed(prepared, relay)]))
