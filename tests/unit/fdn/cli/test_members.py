import asyncio
import json
import os

import pytest

from fdn.cli.root import run
from fdn.testing import Cluster, virtual
from tests.unit.fdn.cli.fakes import FakeCluster


@pytest.fixture
def three(world: FakeCluster) -> FakeCluster:
    world.add("n1", 7400, rtt_us=None)
    world.add("n2", 7410, rtt_us=1250.4)
    world.add("n3", 7420, status="dead", reachable=False, reason="no answer", incarnation=[2, 1])
    return world


@pytest.mark.usefixtures("three")
def test_a_table(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["members"]) == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines[0] == ["NAME", "STATUS", "STATE", "REACHABLE", "RTT", "INCARNATION", "ENDPOINT", "REASON"]
    assert lines[1] == ["n1", "alive", "serving", "yes", "-", "1.0", "tcp://127.0.0.1:7400", "-"]
    assert lines[2][4:6] == ["1.25", "ms"]
    assert lines[3][:4] == ["n3", "dead", "-", "no"]
    assert lines[3][6:] == ["2.1", "tcp://127.0.0.1:7420", "no", "answer"]


@pytest.mark.usefixtures("three")
def test_json_has_everything(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["members", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert [row["name"] for row in rows] == ["n1", "n2", "n3"]
    assert rows[1]["rtt_us"] == 1250.4
    assert rows[2]["endpoints"] == {"coordination": "tcp://127.0.0.1:7420"}


@pytest.mark.usefixtures("three")
def test_a_choice(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["members", "--status", "dead", "--json"]) == 0
    assert [row["name"] for row in json.loads(capsys.readouterr().out)] == ["n3"]
    assert run(["members", "n2", "--json"]) == 0
    assert [row["name"] for row in json.loads(capsys.readouterr().out)] == ["n2"]
    assert run(["members", "n4"]) == 4
    assert run(["members", "--status", "lost"]) == 2


@pytest.mark.parametrize(
    ("options", "shown"),
    [("", "n1 n2"), ("-o wide", "n1 n2"), ("--all", "n1 n2 n3"), ("--status dead", "n2 n3"), ("n3", "n3")],
)
def test_long_gone_members_are_hidden_and_counted(world, options, shown, capsys):
    world.add("n1", 7400)
    world.add("n2", 7410, status="dead", gone_s=10)
    world.add("n3", 7420, status="dead", gone_s=1000)
    assert run(["members", *options.split()]) == 0
    out, err = capsys.readouterr()
    assert [line.split()[0] for line in out.splitlines()[1:]] == shown.split()
    assert ("1 long-gone" in err) == ("n3" not in shown)


def test_the_wide_table_shows_process_ids(agreed, capsys):
    assert run(["members", "-o", "wide"]) == 0
    assert f" {os.getpid()} " in capsys.readouterr().out


@virtual
async def test_a_node_reports_how_long_a_member_has_been_gone():
    async with Cluster(2) as cluster:
        first, second = cluster.nodes
        await second.stop()
        await asyncio.sleep(100)
        living, gone = first._control.requests.handlers["fdn.node.members"](None)
        assert living.me
        assert gone["gone_s"] == pytest.approx(100, abs=5)
        assert "standing" in gone
