import json
from typing import Any

import pytest

from fdn.cli.root import run
from tests.unit.fdn.cli.fakes import FakeCluster

ROW: dict[str, Any] = {
    "link": "west",
    "cluster": "west",
    "state": "up",
    "for_s": 12.5,
    "gateway": "tcp://10.2.0.1:7400",
    "rtt_s": 0.012,
    "services": ["west.math"],
    "exported": [],
    "calls": 3,
    "events": 0,
    "reason": "",
}


@pytest.fixture
def two(world: FakeCluster) -> FakeCluster:
    world.add("n1", 7400)
    world.add("n2", 7410)
    world.answers["fdn.federation.ls"] = lambda me, payload: [ROW]
    world.answers["fdn.federation.set"] = lambda me, payload: None
    world.answers["fdn.federation.unlink"] = lambda me, payload: None
    return world


def test_links_of_all_gateways_are_listed(two: FakeCluster, capsys: pytest.CaptureFixture[str]):
    assert run(["federation", "ls"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert " ".join(lines[1].split()) == "west west n1 up 12 s tcp://10.2.0.1:7400 12.00 ms 1 0 -"
    assert len(lines) == 3
    two.answers["fdn.federation.ls"] = lambda me, payload: [{**ROW, "state": "cut", "reason": "silent"}]
    assert run(["federation", "ls", "--json"]) == 9
    assert {row["node"] for row in json.loads(capsys.readouterr().out)} == {"n1", "n2"}


@pytest.mark.parametrize(
    ("words", "stated"),
    [(["10.2.0.9:7400"], {"gateways": ("10.2.0.9:7400",)}), (["--export", "b"], {"exports": ("b",)})],
)
def test_a_link_keeps_the_settings_that_a_change_does_not_state(two: FakeCluster, words, stated):
    assert run(["federation", "link", "west", *words]) == 0
    (change,) = [payload for _, request, payload in two.asked if request.endswith("set")]
    assert change == {"name": "west", "new": False, **stated}


def test_a_link_is_made_and_changed_at_one_gateway(two: FakeCluster):
    made = ["link", "paris", "10.2.0.1:7400", "--export", "billing.>", "--transit", "--cluster", "paris"]
    assert run(["federation", *made, "--node", "n2"]) == 0
    assert run(["federation", "export", "west", "stock"]) == 0
    assert run(["federation", "import", "west"]) == 0
    assert run(["federation", "unlink", "west"]) == 0
    changes = [(node, payload) for node, request, payload in two.asked if "set" in request or "unlink" in request]
    assert changes == [
        (
            "n2",
            {
                "name": "paris",
                "new": True,
                "gateways": ("10.2.0.1:7400",),
                "exports": ("billing.>",),
                "transit": True,
                "cluster": "paris",
            },
        ),
        ("n1", {"name": "west", "new": False, "exports": ("stock",)}),
        ("n1", {"name": "west", "new": False, "imports": ()}),
        ("n1", "west"),
    ]
