"""Workers that fetch tasks and durable events over HTTP, and each token's share of the gateway."""

import contextlib
import types
from pathlib import Path

import pytest

import fdn
from fdn.hosting.processes.launcher import launch
from fdn.services.gateway.workers import PollingWorker
from fdn.testing import eventually
from tests.integration.gateway.conftest import PATIENCE_S, gateway_of
from tools.clients import go_build
from tools.testing import components

ROOT = Path(__file__).parents[3]


def fetch(gateway, path, options=None, lease_s=60):
    status, run = gateway.ask(f"POST /v1/workers/{path}?wait_s=50&lease_s={lease_s}", options)
    assert status == 200, run
    return run


def report(gateway, run, what, body=None):
    return gateway.ask(f"POST /v1/runs/{run['run']}/{what}", body)


def test_a_task_is_retried_reports_progress_and_stores_its_result(gateway):
    options = {"parameters": ["text"], "retries": 1, "backoff": 0.01}
    with fdn.headers({"tenant": "acme"}):
        task = gateway.node.submit("shout", "a", logo=b"\xff")
    first = fetch(gateway, "tasks/shout", options)
    assert (first["id"], first["attempt"], first["args"]) == (task.id, 1, [])
    assert (first["kwargs"], first["headers"]) == ({"text": "a", "logo": "/w=="}, {"tenant": "acme"})
    assert report(gateway, first, "error", {"message": "not yet"}) == (200, {"cancelled": False})
    second = fetch(gateway, "tasks/shout", options)
    assert report(gateway, second, "lease", {"done": 1, "total": 2}) == (200, {"cancelled": False})
    eventually("the progress is stored", lambda: task.info().progress, PATIENCE_S)
    assert [report(gateway, it, "result", {"n": 2**53 + 1})[0] for it in (first, second, second)] == [404, 200, 404]
    assert (second["attempt"], task.result(PATIENCE_S)) == (2, {"n": 2**53 + 1})


def test_a_lapsed_lease_costs_no_attempt_and_no_retry_fails_at_once(gateway):
    task = gateway.node.submit("lapse")
    lapsed, again = (fetch(gateway, "tasks/lapse", {"retries": 5}, it) for it in (0.1, 60))
    assert (again["attempt"], report(gateway, lapsed, "lease")[0]) == (1, 404)
    report(gateway, again, "error", {"message": "card declined", "no_retry": True})
    with pytest.raises(fdn.Error, match="card declined"):
        task.result(PATIENCE_S)


def test_a_cancelled_run_keeps_its_share_of_the_limit_until_it_reports(gateway):
    options = {"concurrency": 1}
    first, second = (gateway.node.submit("single", n=it) for it in range(2))
    run = fetch(gateway, "tasks/single", options)
    first.cancel()
    eventually("the lease tells it", lambda: report(gateway, run, "lease")[1]["cancelled"], PATIENCE_S)
    assert gateway.ask("POST /v1/workers/tasks/single?wait_s=0.5", options) == (204, None)
    assert report(gateway, run, "result") == (200, {"cancelled": True})
    assert fetch(gateway, "tasks/single", options)["id"] == second.id


def test_a_durable_event_comes_until_it_is_acknowledged(gateway):
    options = {"pattern": "stored.work", "backoff": 0.01}
    for number in range(2):
        gateway.node.publish("stored.work", number, id=str(number), key="k")
    seen = []
    for outcome in ("error", "result", "result"):
        seen.append(run := fetch(gateway, "events/mailer", options))
        assert report(gateway, run, outcome, {"message": "later"})[0] == 200
    assert [(it["payload"], it["attempt"]) for it in seen] == [(0, 1), (0, 2), (1, 1)]


@pytest.mark.parametrize(
    ("path", "options", "status"),
    [
        ("tasks/other", {"retrys": 1}, 400),
        ("tasks/other", [], 400),
        ("events/group", {}, 400),
        ("events/group", {"pattern": "unstored"}, 404),
    ],
)
def test_a_worker_that_cannot_work_is_refused(gateway, path, options, status):
    assert gateway.ask(f"POST /v1/workers/{path}", options)[0] == status


def test_one_token_may_fill_the_gateway_and_leaves_the_other_its_share(tmp_path):
    tokens = tmp_path / "tokens"
    tokens.touch(0o600)
    tokens.write_text(f"busy {'b' * 24}\ncalm {'c' * 24}\n")
    busy, calm = ({"Authorization": f"Bearer {it * 24}"} for it in "bc")
    settings = {"tokens_file": str(tokens), "streams_max": 4, "connections_max": 8}
    with gateway_of(settings, data_dir=":temp:") as gateway, contextlib.ExitStack() as stack:

        def statuses(count, token):
            return [stack.enter_context(gateway.open("GET /v1/events/a", None, token)).status for _ in range(count)]

        assert statuses(10, busy) == [200] * 4 + [429] * 6  # the refused connections stay open
        assert statuses(3, calm) == [200, 200, 429]
        gateway.node.submit("mine")
        stack.close()
        eventually("the streams end", lambda: not gateway.stats.open, PATIENCE_S)
        run = gateway.ask("POST /v1/workers/tasks/mine", None, busy)[1]["run"]
        assert [gateway.ask(f"POST /v1/runs/{run}/result", 1, it)[0] for it in (calm, busy)] == [404, 200]


@pytest.mark.long
@pytest.mark.timeout(1000)
def test_the_manuals_go_worker_runs_a_task_and_ends_at_sigterm(gateway, tmp_path):
    if missing := components.missing_program("go", ROOT):
        pytest.skip(missing)
    program = go_build.build(tmp_path, go_build.manual_blocks()[1].replace("http://127.0.0.1:7420", gateway.url))
    with launch([program]) as worker:
        assert gateway.node.submit("shout", "grüße").result(PATIENCE_S) == "GRÜßE"
        worker.terminate()
        assert worker.wait(PATIENCE_S) == 0


@pytest.mark.parametrize(("peer", "ending"), [("-http", "count"), ("shop-http", "count with the key shop")])
def test_errors_name_a_worker_by_its_work_and_its_key(peer, ending):
    worker = PollingWorker(types.SimpleNamespace(start=None), "fdn.task.count", peer, {})
    assert worker.title == f"the HTTP worker of fdn.task.{ending}"
