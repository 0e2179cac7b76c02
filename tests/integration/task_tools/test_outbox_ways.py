"""The outbox under each way of making sessions and transactions, on each database."""

import json
import subprocess
import sys

import pytest
import sqlalchemy as sql

import fdn.sync
from fdn.services.outbox.settings import OutboxSettings
from fdn.sqlalchemy import TaskOutbox
from fdn.testing import eventually
from tests.integration.task_tools import outbox_ways
from tools.testing import components
from tools.testing.mysql import mysql_server

pytestmark = pytest.mark.slow


@pytest.fixture
def sqlite_url(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.fixture
def postgres_url(postgres, request):
    name = request.node.originalname[:40]
    postgres.ask(f"CREATE DATABASE {name}")
    return f"postgresql+psycopg://test@127.0.0.1:{postgres.port}/{name}"


@pytest.fixture
def mysql_url(pytestconfig):
    if reason := components.ensure_program("mysqld", pytestconfig.rootpath):
        pytest.skip(reason)
    with mysql_server(components.program("mysqld", pytestconfig.rootpath)) as port:
        url = f"mysql+pymysql://root@127.0.0.1:{port}"
        with sql.create_engine(url, poolclass=sql.NullPool).begin() as connection:
            connection.exec_driver_sql("CREATE DATABASE shop")
        yield f"{url}/shop"


@pytest.mark.long
@pytest.mark.parametrize("database", ["sqlite", "postgres", "mysql"])
def test_each_committed_row_runs_once_and_no_other(request, database):
    command = [sys.executable, "-m", outbox_ways.__name__, request.getfixturevalue(f"{database}_url")]
    output = subprocess.run(
        command, cwd=request.config.rootpath, stdout=subprocess.PIPE, timeout=200, check=True
    ).stdout
    expected = []
    for relay in ("sqlalchemy", "django"):
        expected += [f"Note: {relay}", *(f"note: {way} {relay} True" for way in outbox_ways.WAYS)]
    assert sorted(json.loads(output)) == sorted(expected)


def test_an_outbox_with_a_schema_leaves_the_shared_table_alone(postgres_url):
    app, engine, metadata = fdn.App(), sql.create_engine(postgres_url, poolclass=sql.NullPool), sql.MetaData("shop")
    own, shared = TaskOutbox(metadata, schema="shop"), TaskOutbox(sql.MetaData("billing"))
    own.relay(app, engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA shop")
        for outbox in (shared, own):
            outbox.table.create(connection)
            task_id = outbox.submit(connection, "mail")
    with fdn.sync.Node(app, data_dir=":temp:") as node, engine.connect() as connection:
        eventually("the row is handed over", lambda: not connection.execute(own.table.select()).all(), 60)
        assert [it.id for it in node.tasks.list()] == [task_id]
        assert connection.exec_driver_sql("SELECT COUNT(*) FROM public.fdn_outbox").scalar() == 1


def test_an_outbox_has_one_id_under_each_search_path_and_its_copy_has_another(postgres, postgres_url):
    def id_at(url, path="public"):
        app = fdn.App()
        engine = sql.create_engine(url, poolclass=sql.NullPool, connect_args={"options": f"-csearch_path={path}"})
        TaskOutbox(sql.MetaData()).relay(app, engine)
        return app.outboxes[0].identity()

    with sql.create_engine(postgres_url, poolclass=sql.NullPool).begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA acme")
        TaskOutbox(sql.MetaData()).table.create(connection)
    own = id_at(postgres_url, "acme,public")
    assert id_at(postgres_url) == own
    server, _, name = postgres_url.rpartition("/")
    postgres.ask(f"CREATE DATABASE copied_outbox TEMPLATE {name}")
    assert id_at(f"{server}/copied_outbox") != own


def test_rows_in_a_schema_without_a_relay_are_a_problem(postgres_url):
    app, outbox, engine = fdn.App(), TaskOutbox(sql.MetaData()), sql.create_engine(postgres_url, poolclass=sql.NullPool)
    outbox.table.create(engine)
    outbox.relay(app, engine, name="shop")
    with engine.begin() as connection:
        connection.exec_driver_sql('CREATE SCHEMA "Acme"; SET search_path TO "Acme"')
        outbox.table.create(connection)
        outbox.submit(connection, "mail")
    with fdn.sync.Node(app, data_dir=":temp:", parts={"outbox": OutboxSettings(backlog_s=1)}) as node:
        eventually("a problem", lambda: 'outbox_backlog:shop."Acme"' in [it.id for it in node.problems.ls()], 60)
