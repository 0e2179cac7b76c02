import json
from typing import Any

import pytest

from fdn.cli.root import run
from tests.unit.fdn.cli.fakes import FakeCluster


def counted(**values: Any) -> dict[str, Any]:
    zeros = dict.fromkeys(
        ("under_way", "calls", "refused", "failed", "retried", "out_of_budget", "hedged", "hedges_won"), 0
    )
    return {"breaker": "closed", **zeros, **values}


@pytest.fixture
def services(world: FakeCluster) -> dict[str, Any]:
    n1, n2 = (world.add(name, port)["node"] for name, port in (("n1", 7400), ("n2", 7410)))
    seen = {"state": "in", "calls": 0, "latency_ms": 1.5, "failures": 0}
    held: dict[str, Any] = {
        "math": {
            "instances": {n1: {"node": n1, **seen}, n2: {"node": n2, **seen}},
            "policies": {"retries=2": counted(calls=7, retried=1)},
        },
        "mail": {"instances": {}, "policies": {"calls_max=4": counted(calls=3)}},
    }
    world.answers["fdn.node.work"] = lambda me, payload: {"services": {"services": held if me["node"] == n1 else {}}}
    return held


@pytest.mark.usefixtures("services")
def test_a_line_for_each_caller_and_policy(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["service", "policy"]) == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines[0][:5] == ["CALLER", "SERVICE", "POLICY", "BREAKER", "UNDER"]
    assert [line[:4] for line in lines[1:]] == [
        ["n1", "mail", "calls_max=4", "closed"],
        ["n1", "math", "retries=2", "closed"],
    ]
    assert run(["service", "policy", "math", "--json"]) == 0
    (row,) = json.loads(capsys.readouterr().out)
    assert (row["caller"], row["calls"], row["retried"]) == ("n1", 7, 1)


def test_an_open_breaker_is_not_reported_as_healthy(
    services: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    services["math"]["policies"]["retries=2"]["breaker"] = "open"
    assert run(["service", "policy"]) == 9
    assert "open" in capsys.readouterr().out


def test_the_state_of_each_instance_is_listed(services: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["service", "policy", "math", "--instances", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert [(row["instance"], row["state"]) for row in rows] == [("n1", "in"), ("n2", "in")]
    next(iter(services["math"]["instances"].values()))["state"] = "out"
    assert run(["service", "policy", "--instances"]) == 9


@pytest.mark.usefixtures("services")
def test_an_empty_table_is_explained(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["service", "policy", "other"]) == 0
    assert "callers set one in fdn.toml" in capsys.readouterr().err
