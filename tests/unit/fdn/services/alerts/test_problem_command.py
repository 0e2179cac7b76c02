"""A part's problem in every reader of the list, on a real node."""

import json
import threading
import urllib.error
import urllib.request

import pytest

import fdn
from fdn.cli.root import run
from fdn.services.alerts import vitals_reporter
from fdn.services.http.part import HttpDns


def readiness(url):
    try:
        with urllib.request.urlopen(f"http://{url.removeprefix('http://')}/readyz", timeout=30) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


@pytest.mark.long
@pytest.mark.parametrize(("unready", "disk_hangs"), [(False, False), (True, True)])
def test_all_readers_show_a_parts_problem_and_only_an_own_inability_fails_readiness(
    monkeypatch, capsys, unready, disk_hangs
):
    sentence, thawed = "the store of n1 is damaged", threading.Event()
    damaged = {"kind": "store_damaged", "subject": "streams@n1", "level": "critical", "node": "n1", "unready": unready}
    problem = fdn.Problem(sentence=sentence, reason="see postgres://bob:hunter2secret@db", **damaged)
    monkeypatch.setattr(HttpDns, "problems", lambda self: [problem])
    monkeypatch.setattr(vitals_reporter, "read_resources", lambda *_: thawed.wait(60) and {})
    if not disk_hangs:
        thawed.set()
    with fdn.sync.Node(name="n1", bind="tcp://127.0.0.1:0", http="127.0.0.1:0") as node:
        try:
            [listed] = node.problems.ls(timeout=30)
            assert (listed.id, listed.sources, "hunter2" in listed.reason) == (problem.id, ("n1",), False)
            assert readiness(node.http) == (503 if unready else 200)
            for line, status in (("problems", 9), ("doctor", 9), ("members", 0), ("top --once", 0)):
                assert run([*line.split(), "--json", "--join", node.endpoint, "--timeout", "30s"]) == status
                assert sentence in json.dumps(json.loads(capsys.readouterr().out)), line
        finally:
            thawed.set()
