import json

import pytest

from fdn.cli.root import run
from fdn.registry.instance import Instance
from fdn.registry.registry_handlers import describe
from tests.unit.fdn.cli.fakes import FakeCluster

ACCUSED = {
    "age_ms": 61500,
    "status": "suspect",
    "incarnation": [1, 0],
    "by": "n3-id",
    "by_name": "n3",
    "reason": "no answer in 0.25 s, nor through 1 others",
    "from": "n3-id",
    "from_name": "n3",
    "confirms": False,
}
ROWS = [
    ACCUSED,
    ACCUSED | {"age_ms": 61000, "by": "n1-id", "by_name": "n1", "from": "n1-id", "from_name": "n1", "confirms": True},
    ACCUSED | {"age_ms": 59250, "status": "dead"},
]


@pytest.fixture
def three(world: FakeCluster) -> FakeCluster:
    world.add("n1", 7400)
    world.add("n2", 7410, status="dead", reachable=False, reason="no answer; not refuted")
    world.add("n3", 7420)
    world.answers["fdn.node.why"] = lambda me, payload: ROWS
    world.answers["fdn.node.services"] = lambda me, payload: []
    world.answers["fdn.blackbox.get"] = lambda me, payload: {"boxes": []}
    return world


def test_a_table_of_the_evidence(three: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["why", "n2"]) == 0
    said = capsys.readouterr()
    lines = [line.split() for line in said.out.splitlines()]
    assert lines[1][:4] == ["61.5", "s", "suspect", "n3"]
    assert lines[2][:5] == ["61.0", "s", "suspect,", "confirmed", "n1"]
    assert lines[3][:4] == ["59.2", "s", "dead", "n3"]
    assert "n2 is dead to n1: no answer; not refuted" in said.err
    assert three.asked[-1] == ("n1", "fdn.node.why", "n2-0123456789abcdef")


def test_of_whom_it_is_the_evidence(three: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["why", "n2", "--from", "n3", "--json"]) == 0
    assert three.asked[-1][0] == "n3"
    rows = json.loads(capsys.readouterr().out)
    assert [(row["status"], row["by_name"], row["confirms"]) for row in rows] == [
        ("suspect", "n3", False),
        ("suspect", "n1", True),
        ("dead", "n3", False),
    ]


def test_a_member_that_was_never_suspected_is_reported_as_such(
    three: FakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    three.answers["fdn.node.why"] = lambda me, payload: []
    assert run(["why", "n3"]) == 0
    assert "no suspicion of this member has reached n1" in capsys.readouterr().err


@pytest.mark.usefixtures("three")
def test_an_unknown_member_name_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["why", "n7"]) == 4
    assert 'no member is named "n7"' in capsys.readouterr().err


def test_which_instances_of_a_service_get_calls(three: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    def row(node: str, **facts: object) -> dict[str, object]:
        return describe(Instance(service="orders", node=node, node_name=node, methods=("place",)), "serving") | facts

    rows = [row("n3"), row("n1", health="critical", note="call:ping: no answer within 1 s"), row("n2", ready=False)]
    three.answers["fdn.node.services"] = lambda me, payload: rows
    assert run(["why", "orders"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split(maxsplit=2) == ["n1", "no", "call:ping: no answer within 1 s"]
    assert lines[2].split(maxsplit=2)[1:] == [
        "no",
        "it takes no new calls: its node drains, or an operator has drained it",
    ]
    assert lines[3].split() == ["n3", "yes", "-"]
    rows.pop(0)
    assert run(["why", "orders"]) == 0
    assert capsys.readouterr().out.splitlines()[1].split()[:2] == ["n1", "yes"]  # better than nobody
    assert run(["why", "nobody"]) == 4
