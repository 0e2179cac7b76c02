"""Django's and psycopg's connections on threads and in worker processes, with a real PostgreSQL."""

import json

import psycopg
import pytest

import fdn
from fdn.testing import ProcessCluster, eventually

pytestmark = pytest.mark.slow

SESSION = "SELECT pg_backend_pid()"


@pytest.fixture(scope="module")
def client(postgres):
    variables = {"TEST_DATABASE": json.dumps(postgres.django_database()), "TEST_DATABASE_URL": postgres.url}
    with ProcessCluster(environment=variables) as cluster:
        (node,) = cluster(1, app="tests.integration.runner.database_app:app")
        with node.client() as client:
            yield client


def run(client, name, alias="default", query=SESSION):
    if name.startswith("service"):
        return client.call(name, [alias, query], timeout=60)
    return client.submit(name, alias, query).result(60)


@pytest.mark.long
@pytest.mark.parametrize("place", ["thread", "worker"])
@pytest.mark.parametrize("kind", ["task", "step", "service", "async"])
def test_an_ended_session_fails_no_later_run(client, postgres, kind, place):
    name = f"{kind}.{place}"
    first = run(client, name)
    assert run(client, name) == first
    assert postgres.ask("SELECT pg_terminate_backend(%s, 20000)", first) == [(True,)]
    second = run(client, name)
    with pytest.raises(fdn.RemoteError, match="terminating connection"):
        run(client, name, query="SELECT pg_terminate_backend(pg_backend_pid())")
    assert len({first, second, run(client, name)}) == 3


def test_an_ended_session_fails_no_later_call_of_to_thread(client, postgres):
    for _ in range(3):
        assert postgres.ask("SELECT pg_terminate_backend(%s, 20000)", run(client, "to_thread")) == [(True,)]


def test_a_raw_transaction_ends_with_its_run(client):
    with pytest.raises(fdn.RemoteError):
        run(client, "task.thread", query="BEGIN")
    assert run(client, "task.thread", query="SELECT (now() = statement_timestamp())::int") == 1


@pytest.mark.parametrize("name", ["task.thread", "service.worker"])
def test_an_idle_place_keeps_no_expired_connection(client, postgres, name):
    session = run(client, name, "brief")
    eventually("the session ends", lambda: not postgres.ask("SELECT 1 FROM pg_stat_activity WHERE pid = %s", session))


@pytest.mark.long
def test_workers_share_no_connection_from_the_import(client, postgres):
    with psycopg.connect(postgres.url) as gate:
        gate.execute("SELECT pg_advisory_xact_lock(1)")
        runs = [client.submit("meet") for _ in range(2)]
        waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
        eventually("two sessions wait", lambda: postgres.ask(waiting) == [(2,)], 60)
    assert len({*runs[0].result(60), *runs[1].result(60), *client.call("sessions_of_node")}) == 8
