import json
from typing import Any

import pytest

from fdn.cli.root import run
from fdn.errors import Unreachable
from tests.unit.fdn.cli.fakes import FakeCluster

CALLED: dict[str, dict[str, Any]] = {
    "n1": {"services": {"orders": ["stock.take", "billing.charge"]}, "others": ["orders.place"]},
    "n2": {"services": {"billing": ["stock.take"]}, "others": []},
}


@pytest.fixture
def shop(world: FakeCluster) -> FakeCluster:
    world.add("n1", 7400)
    world.add("n2", 7410)
    world.answers["fdn.node.services"] = lambda me, payload: [
        {"service": name, "node": "n1"} for name in ("orders", "stock", "billing")
    ]
    world.answers["fdn.node.called"] = lambda me, payload: CALLED[me["name"]]
    return world


@pytest.mark.usefixtures("shop")
def test_every_node_is_queried_and_the_common_dependency_comes_first(capsys: pytest.CaptureFixture[str]):
    assert run(["service", "deps", "--json"]) == 0
    out, err = capsys.readouterr()
    rows = json.loads(out)
    assert [row["service"] for row in rows] == ["stock", "billing", "orders", "@n1"]
    assert rows[0]["called_by"] == ["billing", "orders"]
    assert rows[0]["impact"] == ["billing", "orders", "@n1"]
    assert "one node offers stock, and 3 depend on it" in err
    assert run(["service", "deps", "orders"]) == 0
    assert "billing, stock" in capsys.readouterr().out


@pytest.mark.usefixtures("shop")
def test_a_leaf_names_whom_it_takes_with_it(capsys: pytest.CaptureFixture[str]):
    assert run(["service", "deps", "--impact", "stock", "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == [
        {"service": "billing", "away": 1},
        {"service": "orders", "away": 1},
        {"service": "@n1", "away": 2},
    ]
    assert err == "stock takes 3 with it\n"
    assert run(["service", "deps", "--impact", "stok"]) == 4
    assert 'did you mean "stock"?' in capsys.readouterr().err


def test_circles_are_a_warning(shop: FakeCluster, capsys: pytest.CaptureFixture[str]):
    shop.answers["fdn.node.called"] = lambda me, payload: {
        "services": {"stock": ["orders.place"], "orders": ["stock.take"]},
        "others": [],
    }
    assert run(["service", "deps"]) == 0
    assert "warning: orders, stock call each other in a cycle" in capsys.readouterr().err
    assert run(["service", "deps", "--dot"]) == 0
    assert '"orders" -> "stock" [color=red];' in capsys.readouterr().out


def test_a_node_that_does_not_reply_is_named(shop: FakeCluster, capsys: pytest.CaptureFixture[str]):
    def called(me: dict[str, Any], payload: Any) -> Any:
        if me["name"] == "n2":
            raise Unreachable("gone")
        return CALLED["n1"]

    shop.answers["fdn.node.called"] = called
    assert run(["service", "deps"]) == 9
    assert "not asked: n2: gone" in capsys.readouterr().err
