import json
from typing import Any

import pytest

from fdn.cli.root import run
from tests.unit.fdn.cli.fakes import FakeCluster


def shown(name: str) -> dict[str, Any]:
    other = {"n1": "n2", "n2": "n1"}[name]
    return {
        "topology": "hyparview",
        "epoch": 4,
        "preparing": "client-server" if name == "n2" else "",
        "coordinator": "n1",
        "members": 9,
        "neighbours": 1,
        "links": [
            {"node": "n3-id", "name": "n3", "neighbour": False, "open": True, "why": "for a request or a probe"},
            {"node": f"{other}-id", "name": other, "neighbour": True, "open": name == "n1", "why": "neighbour"},
        ],
    }


@pytest.fixture
def two(world: FakeCluster) -> FakeCluster:
    world.add("n1", 7400)
    world.add("n2", 7410)
    world.answers["fdn.topology.show"] = lambda me, payload: shown(me["name"])
    return world


def test_links_are_shown_with_their_reasons(two: FakeCluster, capsys: pytest.CaptureFixture[str]):
    assert run(["topology", "show"]) == 0
    out, err = capsys.readouterr()
    lines = out.splitlines()
    assert lines[0].split() == ["TO", "NEIGHBOUR", "OPEN", "WHY"]
    assert [line.split()[0] for line in lines[1:]] == ["n2", "n3"]
    assert err == "hyparview (epoch 4): n1 has 1 neighbours among 9 members; n1 would lead a change\n"
    assert run(["topology", "show", "--node", "n2", "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["epoch"] == 4
    assert "changing to client-server" in err


@pytest.mark.parametrize(("why_not", "status"), [("", 0), ("n3 does not answer", 9)])
def test_a_change_or_the_reason_for_no_change_is_reported(
    two: FakeCluster, capsys: pytest.CaptureFixture[str], why_not: str, status: int
):
    ended = {"topology": "hyparview", "epoch": 5, "why_not": why_not, "late": ["n2"], "took_s": 0.4}
    two.answers["fdn.topology.set"] = lambda me, payload: ended
    assert run(["topology", "set", "hyparview"]) == status
    out, err = capsys.readouterr()
    assert "epoch     5" in out
    assert (why_not or "n2 had not confirmed") in err
    assert ("n1", "fdn.topology.set", "hyparview") in two.asked
    assert run(["topology", "set", "ring"]) == 2


def test_a_plan_shows_the_sums(two: FakeCluster, capsys: pytest.CaptureFixture[str]):
    cost = {"peers": 5, "copies": 5, "hops": 2.4, "delay_s": 0.001, "total_us": 2500.0}
    prices = {"peer_us": 50, "message_us": 30, "delay_us_per_s": 1e6, "detour_us": 1000, "factor": 1.5, "hold_s": 10}
    two.answers["fdn.topology.plan"] = lambda me, payload: {
        "topology": "full-mesh",
        "recommended": "hyparview",
        "automatic": False,
        "saw": {"members": 90, "servers": 0, "rtt_s": 0.001, "news_per_s": 0.2},
        "costs": [{"shape": "hyparview", **cost}, {"shape": "full-mesh", **cost, "total_us": 4950.0}],
        "prices": prices | {"cooldown_s": 30},
    }
    assert run(["topology", "plan", "--explain"]) == 0
    out, err = capsys.readouterr()
    assert [line.split()[0] for line in out.splitlines()] == ["TOPOLOGY", "hyparview", "full-mesh"]
    assert "90 members" in err
    assert "peers * 50 + broadcasts * copies * 30" in err
    assert err.endswith("full-mesh runs; hyparview would cost less\n")
    assert run(["topology", "plan", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["recommended"] == "hyparview"


def test_history(two: FakeCluster, capsys: pytest.CaptureFixture[str]):
    row = {"age_s": 3.25, "epoch": 5, "topology": "hyparview", "said": "all have followed in 0.40 s"}
    two.answers["fdn.topology.history"] = lambda me, payload: [row]
    assert run(["topology", "history"]) == 0
    assert capsys.readouterr().out.splitlines()[1].startswith("3.2 s      5  hyparview  all have followed")


def test_the_graph_is_built_from_each_members_own_report(two: FakeCluster, capsys: pytest.CaptureFixture[str]):
    assert run(["topology", "graph", "--json"]) == 0
    edges = json.loads(capsys.readouterr().out)
    assert [(edge["from"], edge["to"], edge["open"]) for edge in edges] == [("n1", "n2", True), ("n2", "n1", False)]
    assert run(["topology", "graph", "--dot"]) == 0
    assert '  "n2" -> "n1" [style=dotted];' in capsys.readouterr().out
