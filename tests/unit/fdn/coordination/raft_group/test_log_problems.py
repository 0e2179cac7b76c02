import shutil

import pytest

from fdn.consensus.storage.errors import StorageFailed
from fdn.consensus.storage.sqlite import SqliteStorage
from fdn.coordination.raft_group.recovery import SurvivingLogs, recover_from
from fdn.errors import Error, NoQuorum
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import in_role, leader_and, problems

QUICK = ConsensusSettings(voters_target=3, stable_s=0.1, dead_after_s=0.5)


def fill_disk(monkeypatch, node, method="write"):
    real = getattr(SqliteStorage, method)

    def failing(storage, *arguments):
        if storage._node == node.id:
            raise StorageFailed("disk is full")
        return real(storage, *arguments)

    monkeypatch.setattr(SqliteStorage, method, failing)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("role", ["voter", "leader"])
@virtual
async def test_a_learner_replaces_a_voter_whose_storage_failed(monkeypatch, role):
    async with Cluster(4, consensus=QUICK) as cluster:
        _, failed = await leader_and(cluster, role)
        await until(lambda: in_role(cluster, "learner"), "the fourth member learns")
        (learner,) = in_role(cluster, "learner")
        fill_disk(monkeypatch, failed)
        assert await failed.counter("c").add(1) == 1
        await until(lambda: learner in in_role(cluster, "voter"), "the learner votes")
        assert "disk is full" in problems(learner)[failed.name]["storage"]
        cluster.kill(in_role(cluster, "leader")[0])
        await failed.kv.put("k", "after")
        await cluster.advance(0.5)
        assert (await failed.kv.get("k", consistency="local")).value == b"after"


@virtual
async def test_the_error_names_the_failed_voter_and_a_restart_repairs_it(monkeypatch):
    async with Cluster(3, consensus=QUICK) as cluster:
        leader, failed = await leader_and(cluster, "voter")
        cluster.kill(in_role(cluster, "voter")[1])
        fill_disk(monkeypatch, failed)
        for node in (leader, failed):
            with pytest.raises(NoQuorum, match=f"cannot be reached; {failed.name}: the storage .* full.* restart"):
                await node.kv.put("k", "v", timeout=2.0)
        monkeypatch.undo()
        cluster.kill(failed)
        await cluster.start(failed, join=[leader.endpoint])
        await leader.kv.put("k", "v")
        await until(lambda: not problems(leader), "no problem is left")


@virtual
async def test_a_member_that_cannot_create_its_log_reports_that_and_still_writes(monkeypatch):
    async with Cluster(2, consensus=QUICK) as cluster:
        fill_disk(monkeypatch, cluster[1], "open")
        await cluster[0].kv.put("k", "v")
        await until(lambda: "storage" in problems(cluster[0]).get("n2", ()), "n2 reports")
        await cluster[1].kv.put("k", "v")


@virtual
async def test_a_single_node_with_a_shortened_log_names_the_recovery_that_works(tmp_path):
    data, log = tmp_path / "data", tmp_path / "data/consensus/raft.sqlite"
    async with Cluster(1, data_dir=str(data)) as cluster:
        await cluster[0].kv.put("k", "kept")
        await cluster[0].stop()
        shutil.copy(log, tmp_path / "short")
        await (await cluster.start(0)).kv.put("k", "lost")
        await cluster[0].stop()
        shutil.copy(tmp_path / "short", log)
        with pytest.raises(NoQuorum, match="fdn raft recover"):
            await (await cluster.start(0)).kv.get("k")
        await cluster[0].stop()
        with SurvivingLogs([data]) as remains:
            recover_from(remains.best)
        assert (await (await cluster.start(0)).kv.get("k")).value == b"kept"
        assert not problems(cluster[0])


@virtual
async def test_a_hanging_disk_counts_as_failed_until_it_finishes_a_write(monkeypatch):
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("k", "v")
        thread, held = cluster[0]._consensus.started_member._local._thread, []
        monkeypatch.setattr(thread, "write", lambda *write: held.append(write))
        with pytest.raises(NoQuorum, match="n1: the disk has finished no write"):
            await cluster[0].kv.put("k", "v", timeout=15.0)
        monkeypatch.undo()
        for write in held:
            thread.write(*write)
        await until(lambda: not problems(cluster[0]), "the problem is gone")


@pytest.mark.parametrize("role", ["voter", "leader"])
@virtual
async def test_a_voter_whose_disk_was_full_votes_again_without_a_restart(role):
    async with Cluster(3) as cluster:
        leader, full = await leader_and(cluster, role)
        other = next(it for it in cluster.nodes if it not in (leader, full))
        cluster.fill_disk(full)
        await other.kv.put("key", "while full", timeout=20)
        await cluster.advance(12)
        assert "storage" in problems(full)[full.name]
        cluster.heal_disk(full)
        await cluster.advance(8)
        assert not problems(full)
        cluster.kill(other)
        assert (await full.kv.get("key", timeout=20)).value == b"while full"
        await full.kv.put("key", "with its vote", timeout=20)


@pytest.mark.parametrize(("harm", "recovers"), [(Cluster.fill_disk, True), (Cluster.fail_disk, False)])
@virtual
async def test_a_lone_voter_continues_only_after_a_lack_of_disk_space(harm, recovers):
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.kv.put("key", "old")
        harm(cluster, 0)
        with pytest.raises(Error):
            await node.kv.put("key", "new", timeout=2)
        cluster.heal_disk(0)
        await cluster.advance(8)
        assert (not problems(node)) is recovers
        if recovers:
            assert await node.counter("count").add() == 1
            assert (await node.kv.get("key")).value == b"old"
