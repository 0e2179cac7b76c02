import random
import shutil

import pytest

from fdn.errors import NoQuorum
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import in_role, leader_and, problems


async def crash(cluster, *nodes):
    for node in nodes:
        cluster.kill(node.name)
    await cluster.advance(0.5)


async def back_up(cluster, node, folder):
    await cluster.advance(1.37)  # no write is under way
    shutil.copytree(node.settings.data_dir, folder / node.name)


def restore(node, folder):
    shutil.rmtree(node.settings.data_dir)
    shutil.copytree(folder / node.name, node.settings.data_dir)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("role", "evidence"), [("voter", "it dates from start"), ("leader", "it lacks entry")])
@virtual
async def test_a_restored_voter_elects_no_leader_that_lacks_acknowledged_writes(tmp_path, role, evidence):
    async with Cluster(3, expect=3) as cluster:
        leader, restored = await leader_and(cluster, role)
        behind = in_role(cluster, "voter")[1]
        (current,) = set(cluster.nodes) - {restored, behind}
        await back_up(cluster, restored, tmp_path)
        if "start" in evidence:
            await crash(cluster, restored)
            await cluster.start(restored.name)
        else:
            await leader.kv.put("k", "seen by all")
        await cluster.advance(1.5)
        await crash(cluster, behind)
        await current.kv.put("k", "acknowledged")
        await crash(cluster, current, restored)
        restore(restored, tmp_path)
        behind = await cluster.start(behind.name)
        for _ in range(2):  # a further restart does not make it forget
            await cluster.start(restored.name)
            with pytest.raises(NoQuorum, match=f"{restored.name}: the log of consensus is older than it was"):
                await behind.kv.get("k", timeout=2.5)
            assert evidence in problems(behind)[restored.name]["old_log"]
            await crash(cluster, restored)
        await cluster.start(restored.name)
        await cluster.start(current.name)
        await until(lambda: not problems(behind), "it has caught up")
        await crash(cluster, current)
        assert (await behind.kv.get("k")).value == b"acknowledged"


@virtual
async def test_a_whole_cluster_restored_from_backups_of_different_ages_takes_the_newest(tmp_path):
    async with Cluster(3, expect=3) as cluster:
        await leader_and(cluster, "voter")
        for node in cluster.nodes:
            await node.kv.put("k", node.name)
            await back_up(cluster, node, tmp_path)
        await crash(cluster, *cluster.nodes)
        for node in reversed(cluster.nodes):
            restore(node, tmp_path)
            await cluster.start(node.name)
        assert (await cluster[0].kv.get("k")).value == b"n3"
        await until(lambda: not problems(cluster[0]), "all have caught up")


@pytest.mark.long
@virtual
async def test_crashes_and_a_damaged_file_of_facts_are_no_rollback(caplog):
    rng = random.Random(1)
    async with Cluster(3, expect=3) as cluster:
        await leader_and(cluster, "voter")
        for number in range(1, 5):
            nodes = rng.sample(cluster.nodes, rng.randint(1, 3))
            await crash(cluster, *nodes)
            if number % 2:
                (nodes[0]._identity.folder / "consensus/acknowledged.json").write_text("{")
            for node in nodes:
                await cluster.start(node.name)
            assert await cluster[0].counter("c").add(1) == number
    assert "older than it was" not in caplog.text
