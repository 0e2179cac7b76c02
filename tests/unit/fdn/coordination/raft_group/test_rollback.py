import random
import shutil
from pathlib import Path

import pytest

from fdn.consensus.forks import first_difference
from fdn.errors import NoQuorum
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import in_role, leader_and, problems


async def crash(cluster, *nodes):
    for node in nodes:
        cluster.kill(node.name)
    await cluster.advance(0.5)


async def back_up(cluster, node, folder):
    await cluster.advance(1.37)  # no write is under way
    shutil.copytree(node.settings.data_dir, folder / node.name)


def incidents(node):
    return sorted(Path(node.settings.data_dir).glob("consensus.incident-*"))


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


async def restart_alone(cluster, times):
    for _ in range(times):
        await crash(cluster, cluster["n1"])
        await (await cluster.start("n1", join=())).kv.get("k")


async def outgrow_and_restore(cluster, folder, restarts=0):
    """Leave n1 down, with a directory from the time when it was the only voter."""
    await cluster[0].kv.put("k", "old")
    await restart_alone(cluster, restarts)
    await back_up(cluster, cluster[0], folder)
    await restart_alone(cluster, restarts)
    await cluster.start("n2")
    await cluster.start("n3")
    await leader_and(cluster, "voter")
    await cluster[0].kv.put("k", "acknowledged")
    await cluster.advance(1.5)
    cluster.kill("n1")
    restore(cluster[0], folder)


@pytest.mark.parametrize("restarts", [0, 1])
@virtual
async def test_a_log_that_predates_the_other_voters_does_not_elect_itself(tmp_path, restarts):
    async with Cluster(1) as cluster:
        await outgrow_and_restore(cluster, tmp_path, restarts)
        await crash(cluster, cluster["n3"])
        restored = await cluster.start("n1", join=None)
        with pytest.raises(NoQuorum):
            await restored.kv.get("k", timeout=4)
        await cluster.start("n3")
        await until(lambda: not problems(restored), "it has caught up")
        assert (await restored.kv.get("k")).value == b"acknowledged"


@pytest.mark.parametrize("has_majority", [True, False])
@virtual
async def test_a_restored_node_that_has_led_alone_yields_when_it_meets_the_voters(tmp_path, has_majority):
    async with Cluster(1) as cluster:
        await outgrow_and_restore(cluster, tmp_path)
        if not has_majority:
            cluster.kill("n3")
        await cluster.advance(3)
        for name in ("n2", "n3"):
            cluster.cut("n1", name)
        alone = await cluster.start("n1", join=())
        for _ in range(30):  # its log outgrows the true one
            await alone.kv.put("k", "forked")
        await cluster.advance(2.5)
        cluster.heal()
        await until(lambda: incidents(cluster["n1"]), "the fork shows")
        await cluster.advance(0.5)
        await crash(cluster, cluster["n1"])
        await cluster.start("n1", join=None)
        if not has_majority:
            await cluster.start("n3")
        await cluster.advance(3)
        assert [(await it.kv.get("k")).value for it in cluster.nodes] == [b"acknowledged"] * 3
        await until(
            lambda: cluster["n1"] in in_role(cluster, "voter") and not problems(cluster["n2"]), "it votes again"
        )


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("before", "after", "writes"), [(0, 0, 60), (1, 0, 1), (0, 3, 150)])
@virtual
async def test_neither_a_restart_nor_a_snapshot_hides_that_a_node_has_led_alone(tmp_path, before, after, writes):
    async with Cluster(1, consensus=ConsensusSettings(log_entries=100)) as cluster:
        await outgrow_and_restore(cluster, tmp_path, before)
        await cluster.advance(3)
        for name in ("n2", "n3"):
            cluster.cut("n1", name)
        alone = await cluster.start("n1", join=())
        for _ in range(writes):
            await alone.kv.put("k", "forked")
        await restart_alone(cluster, after)
        await crash(cluster, cluster["n1"])
        cluster.heal()
        await cluster.start("n1")
        await until(lambda: incidents(cluster["n1"]), "the fork shows")
        assert [(await it.kv.get("k")).value for it in cluster.nodes] == [b"acknowledged"] * 3


@virtual
async def test_a_former_voter_that_returns_does_not_stop_the_only_voter(tmp_path):
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("k", "old")
        await crash(cluster, cluster[0])
        for name in ("n1", "n2", "n3"):
            await cluster.start(name)
        await leader_and(cluster, "voter")
        await back_up(cluster, cluster["n2"], tmp_path)
        for name in ("n3", "n2"):
            await cluster[name].retire()
            await cluster.stop(name)
        await until(lambda: cluster[0]._consensus.started_member.group.is_only_voter, "one voter is left")
        await crash(cluster, cluster[0])
        await (await cluster.start("n1")).kv.put("k", "kept")
        restore(cluster["n2"], tmp_path)
        await cluster.start("n2")
        await cluster.advance(5)
        assert (await cluster[0].kv.get("k")).value == b"kept"
        assert "n1" not in problems(cluster[0])


@virtual
async def test_restored_voters_wait_for_the_voters_that_came_after_their_backups(tmp_path):
    async with Cluster(3, expect=3) as cluster:
        leader, behind = await leader_and(cluster, "voter")
        restored = [it for it in cluster.nodes if it is not behind]
        for node in restored:
            await back_up(cluster, node, tmp_path)
        late = [await cluster.start(name) for name in ("n4", "n5")]
        await until(lambda: len(in_role(cluster, "voter")) == 4, "five members vote")
        await cluster.advance(1.5)
        await crash(cluster, behind)
        await leader.kv.put("k", "acknowledged")
        await crash(cluster, *restored, *late)
        behind = await cluster.start(behind.name)
        for node in restored:
            restore(node, tmp_path)
            await cluster.start(node.name)
        with pytest.raises(NoQuorum):
            await behind.kv.get("k", timeout=5)
        for node in late:
            await cluster.start(node.name)
        assert (await behind.kv.get("k")).value == b"acknowledged"


@virtual
async def test_the_only_voter_leads_again_beside_a_learner_and_without_it():
    async with Cluster(2) as cluster:
        await cluster[0].kv.put("k", "kept")
        await until(lambda: in_role(cluster, "learner"), "one member learns")
        for count in (1, 2):
            await crash(cluster, *cluster.nodes[:count])
            assert (await (await cluster.start("n1")).kv.get("k")).value == b"kept"


@virtual
async def test_two_starts_from_one_backup_write_two_histories(tmp_path):
    """Both starts lead in the same term, and write at the same indexes."""
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("k", "old")
        await back_up(cluster, cluster[0], tmp_path)
        summaries = []
        for value in ("one", "other"):
            await crash(cluster, cluster[0])
            restore(cluster[0], tmp_path)
            node = await cluster.start("n1")
            await node.kv.put("k", value)
            summaries.append(node._consensus.started_member._local.rollback.summary())
        assert first_difference(*summaries)
