"""The backend for Django's tasks and the outbox, with the real libraries on both sides, and PostgreSQL."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sql

import fdn.sync
from fdn.sqlalchemy import TaskOutbox
from fdn.testing import ProcessCluster, eventually
from tools.testing import components

pytestmark = pytest.mark.slow

PACKAGE = "tests.integration.task_tools"


def database_of(postgres, name):
    postgres.ask(f"CREATE DATABASE {name}")
    return {"TEST_DATABASE": json.dumps(postgres.django_database() | {"NAME": name})}


def test_a_django_project_enqueues_tasks_that_a_node_runs(pytestconfig, postgres):
    check_project(pytestconfig, database_of(postgres, "project"))


def test_a_django_project_works_on_sqlite(pytestconfig, tmp_path):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db"), "OPTIONS": {"timeout": 60}}
    check_project(pytestconfig, {"TEST_DATABASE": json.dumps(database)})


@pytest.mark.long
def test_the_tests_of_a_django_project_pass(tmp_path):
    site = shutil.copytree(Path(__file__).with_name("tested_site"), tmp_path / "site")
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
    subprocess.run(
        [sys.executable, "-m", "django", "test", "tests"], cwd=site, env=environment, timeout=200, check=True
    )
    assert not (site / "real").exists(), "a node has opened the real database"


def check_project(pytestconfig, database):
    variables = {"DJANGO_SETTINGS_MODULE": f"{PACKAGE}.django_settings"} | database
    with ProcessCluster(environment=variables) as cluster:
        (node,) = cluster(1, app="fdn.django:worker")
        program = f"from {PACKAGE}.django_project import check; check({node.pid})"
        environment = cluster.environment | {"PROJECT_NODE": node.endpoint}
        subprocess.run(
            [sys.executable, "-c", program], cwd=pytestconfig.rootpath, env=environment, timeout=120, check=True
        )


@pytest.mark.long
def test_the_relay_of_sqlalchemy_outlasts_the_end_of_its_session(postgres):
    engine = sql.create_engine(postgres.url.replace(":", "+psycopg:", 1), connect_args={"application_name": "relay"})
    app, outbox = fdn.App(), TaskOutbox(sql.MetaData())
    outbox.table.create(engine)
    outbox.relay(app, engine)
    with fdn.sync.Node(app, data_dir=":temp:") as node:
        for number in range(2):
            with sql.create_engine(engine.url, poolclass=sql.NullPool).begin() as connection:
                task_id = outbox.submit(connection, "mail", number)
            eventually("the row is handed over", lambda: not postgres.ask("SELECT 1 FROM fdn_outbox"), 60)
            assert node.tasks.get(task_id).args == [number]
            assert postgres.ask(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'relay'"
            )
    engine.dispose()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_wagtail_publishes_and_finds_200_pages(pytestconfig, postgres):
    if reason := components.ensure_library("wagtail", pytestconfig.rootpath):
        pytest.skip(reason)
    variables = {"DJANGO_SETTINGS_MODULE": f"{PACKAGE}.wagtail_site"} | database_of(postgres, "wagtail")
    with ProcessCluster(environment=variables) as cluster:
        cluster.environment["PYTHONPATH"] = f"{pytestconfig.rootpath / components.WAGTAIL}:{pytestconfig.rootpath}"
        (node,) = cluster(1, app="fdn.django:worker")
        program = f"from {PACKAGE}.wagtail_site import check; check(200)"
        environment = cluster.environment | {"FDN_JOIN": node.endpoint, "FDN_CLUSTER": cluster.name}
        subprocess.run([sys.executable, "-c", program], env=environment, timeout=700, check=True)
