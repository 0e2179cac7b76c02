"""Consensus of real processes with real disks: killed, wiped, and two clusters that must not become one."""

import shutil

import pytest

from fdn.errors import Error
from fdn.testing import ProcessCluster, eventually
from tools.soaks.half import lose_half
from tools.soaks.power_cuts import Load, ask, cut, rows, three_voters, voters

pytestmark = pytest.mark.timeout(240)  # a busy machine starts processes slowly


@pytest.mark.long
def test_all_are_killed_at_once_and_nothing_acknowledged_is_lost(cluster: ProcessCluster) -> None:
    result = cut(three_voters(cluster), rounds=2)  # `python3 -m tools soak power-cuts` does more
    assert result["writes"] > 0
    assert result["lost"] == 0


@pytest.mark.long
def test_half_of_all_are_killed_and_what_needs_no_leader_goes_on(cluster: ProcessCluster) -> None:
    result = lose_half(cluster, 4, 1.0)  # `python3 -m tools soak half` does it with ten
    assert all(done["ok"] > 0 for kind, done in result["meanwhile"].items() if kind != "consistent")
    assert result["lost"] == {"eventual": 0, "sloppy": 0, "consistent": 0}
    assert result["equal"]


@pytest.mark.long
def test_a_wiped_voter_comes_back_as_a_new_one(cluster: ProcessCluster) -> None:
    nodes = three_voters(cluster)
    load = Load(nodes[:2])
    former = nodes[2].id
    nodes[2].kill()
    shutil.rmtree(cluster.folder / "n3.data" / "consensus")
    nodes[2].start()
    assert nodes[2].id != former
    eventually("it votes again", lambda: voters(nodes[0]) == {"n1", "n2", "n3"}, 60.0)
    acknowledged = load.stop()
    nodes[0].kill()  # with the new one there is a majority
    found = rows(nodes[1])
    assert all(int(found[key]) >= count for key, count in acknowledged.items())


def test_two_clusters_do_not_merge(cluster: ProcessCluster) -> None:
    one = cluster(1, "--expect", "1")[0]
    cluster.nodes.clear()
    two = cluster(1, "--expect", "1", join="")[0]
    ids = []
    for node in (one, two):
        eventually("it has begun", lambda node=node: voters(node))  # type: ignore[misc]
        ids.append(node.members()[node.name]["standing"]["cluster_id"])
    with two.client() as client, pytest.raises(Error) as refused:
        ask(client, "fdn.node.join", [one.endpoint])
    assert ids[0] in str(refused.value)
    assert ids[1] in str(refused.value)
    cluster.nodes.append(one)
    assert one.statuses() == {"n1": "alive"}
