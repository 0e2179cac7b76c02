"""Each kind of function in each place returns the process id of its session in PostgreSQL."""

import asyncio
import json
import os

import django
import psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connections

import fdn

_database = json.loads(os.environ["TEST_DATABASE"])
settings.configure(DATABASES={"default": _database | {"CONN_MAX_AGE": None}, "brief": _database})
django.setup()
app = fdn.App("database")


def session(alias: str = "default", query: str = "SELECT pg_backend_pid()") -> int:
    with connections[alias].cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


AT_IMPORT = session()
own = psycopg.connect(os.environ["TEST_DATABASE_URL"], autocommit=True)


def declare(place: str, **options: int) -> None:
    def plain(alias: str = "default", query: str = "SELECT pg_backend_pid()") -> int:
        return session(alias, query)

    def step(alias: str, query: str) -> int:
        return session(alias, query)

    async def awaited(alias: str, query: str) -> int:
        return await sync_to_async(session)(alias, query)

    app.task(name=f"task.{place}", **options)(plain)
    app.task(name=f"async.{place}", **{key: it for key, it in options.items() if key != "threads"})(awaited)
    app.service(f"service.{place}", **options)(lambda asked: session(*asked))

    @app.workflow(name=f"step.{place}")
    async def flow(alias: str, query: str, flow: fdn.Flow) -> int:
        return await flow.step(step, alias, query, retries=0, processes=options.get("processes", 0))


@app.task
async def to_thread(alias: str, query: str) -> int:
    return await asyncio.to_thread(session, alias, query)


declare("thread", threads=1)
declare("worker", processes=1)


@app.task(processes=2)
def meet() -> list[int]:
    """Wait until another worker runs this function too, and return the sessions from the import."""
    session(query="SELECT pg_advisory_lock_shared(1)")
    return [session(), own.execute("SELECT pg_backend_pid()").fetchone()[0], os.getpid()]


@app.service("sessions_of_node")
def sessions_of_node() -> list[int]:
    return [AT_IMPORT, own.info.backend_pid]
