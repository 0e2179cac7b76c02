import json
from typing import Any

import pytest

from fdn.cli.root import run
from fdn.errors import Unreachable
from tests.unit.fdn.cli.fakes import FakeCluster


def row(service: str, node: str, **facts: Any) -> dict[str, Any]:
    well = {"health": "passing", "ready": True, "load": 0.3, "note": "", "state": "serving", "methods": ["add"]}
    return {"service": service, "node": node, "id": f"{node}-0123456789abcdef"} | well | facts


@pytest.fixture
def serving(world: FakeCluster) -> FakeCluster:
    world.add("n1", 7400)
    world.add("n2", 7410)
    rows = [row("math", "n1"), row("math", "n2"), row("db", "n1", external=True)]
    world.answers["fdn.node.services"] = lambda me, payload: rows
    checks = [{"service": "math", "check": "call:ping", "health": "passing", "note": "it answers"}]
    world.answers["fdn.node.checks"] = lambda me, payload: checks
    for request in ("register", "deregister", "hold", "resume"):
        world.answers[f"fdn.node.{request}"] = lambda me, payload: None
    return world


def test_health(serving: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["service", "health", "math", "-o", "wide"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].split() == ["SERVICE", "NODE", "HEALTH", "READY", "LOAD", "WHY", "CHECKS"]
    assert lines[1].split(maxsplit=6) == ["math", "n1", "passing", "yes", "30%", "-", "call:ping passing (it answers)"]
    ill = [row("math", "n1", health="critical", note="call:ping: no answer within 2 s")]
    serving.answers["fdn.node.services"] = lambda me, payload: ill
    assert run(["service", "health", "--json"]) == 9
    assert [one["checks"][0]["check"] for one in json.loads(capsys.readouterr().out)] == ["call:ping"]
    assert run(["service", "health", "nobody"]) == 4


def test_health_names_a_node_that_does_not_reply(serving: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    serving.refusals["tcp://127.0.0.1:7410"] = Unreachable("nobody is there")
    assert run(["service", "health", "math"]) == 0
    out, err = capsys.readouterr()
    assert "n2" in out
    assert "n2 does not report its checks: nobody is there" in err


@pytest.mark.parametrize(
    ("former", "notes"),
    [
        ({"endpoint": "h:1"}, []),
        ({"endpoint": "h:2", "node": "n2"}, []),
        ({"endpoint": "h:2"}, ["h:1 replaces h:2"]),
        ({"endpoint": "h:1", "ready": False}, ["drain db@n1 --undo"]),
        ({"endpoint": "h:1", "ready": False, "note": "tcp: not checked yet"}, []),
    ],
)
def test_register_names_its_lifetime_a_replaced_endpoint_and_a_drain(serving, capsys, former, notes):
    serving.answers["fdn.node.services"] = lambda me, payload: [row("db", "n1", external=True) | former]
    assert run(["service", "register", "db", "--endpoint", "h:1"]) == 0
    lines = capsys.readouterr().err.splitlines()
    assert all(words in line for words, line in zip([*notes, "ends when n1 stops"], lines, strict=True))


def test_register(serving: FakeCluster) -> None:
    words = ["--endpoint", "10.0.0.5:5432", "--label", "role=primary", "--label", "ssd", "--check", "tcp:"]
    assert run(["service", "register", "db", *words, "--node", "n2"]) == 0
    assert serving.asked[-1][:2] == ("n2", "fdn.node.register")
    assert serving.asked[-1][2] == {
        "service": "db",
        "endpoint": "10.0.0.5:5432",
        "version": "",
        "capabilities": (),
        "labels": {"role": "primary", "ssd": ""},
        "weight": 1,
        "checks": ("tcp:",),
    }
    assert run(["service", "register", "db"]) == 2


@pytest.mark.parametrize(
    ("words", "asked"),
    [
        (["deregister", "db"], ("n1", "fdn.node.deregister", "db")),
        (["drain", "math@n2"], ("n2", "fdn.node.hold", "math")),
        (["drain", "math@n2", "--undo"], ("n2", "fdn.node.resume", "math")),
    ],
)
def test_the_request_goes_to_the_node_that_has_the_service(
    serving: FakeCluster, words: list[str], asked: tuple[str, ...]
) -> None:
    assert run(["service", *words]) == 0
    assert serving.asked[-1] == asked


@pytest.mark.parametrize("name", ["w0", "w0-1a2b"])
def test_draining_one_client_is_refused_with_the_remedy(serving, capsys, name):
    rows = [row("llm", "n2") | {"client": "w0-1a2b", "client_name": "w0"}]
    serving.answers["fdn.node.services"] = lambda me, payload: rows
    assert run(["service", "drain", f"llm@{name}"]) == 2
    assert "llm@n2" in capsys.readouterr().err


def test_draining_a_service_on_several_nodes_requires_naming_one(
    serving: FakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["service", "drain", "math"]) == 2
    assert "math is on n1, n2" in capsys.readouterr().err
    assert run(["service", "drain", "nobody"]) == 4
