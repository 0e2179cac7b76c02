"""A cluster is restored from disk snapshots of different moments, and the newest one starts late."""

import asyncio
import contextlib
import shutil
from pathlib import Path
from unittest import mock

import pytest

import fdn
from fdn.consensus.storage.sqlite import SqliteStorage
from fdn.coordination.raft_group.recovery import SurvivingLogs, follow_recovery, recover_from
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.raft_group.test_rollback import back_up, crash, incidents, restore
from tests.unit.fdn.coordination.voters import in_role, leader_and, problems

SHORT_LOG = ConsensusSettings(log_entries=100)


def member(node):
    return node._consensus.started_member


def losses(node):
    return list(member(node).incidents.problems(node.name, shows_keys=True))


async def put(node, prefix, count):
    for number in range(count):
        await node.kv.put(f"{prefix}/{number}", "secret")


async def elect(cluster, times):
    for _ in range(times):
        await member(cluster["n1"]).handle_request("fdn.raft.transfer", {})
        await cluster.advance(0.2)


async def take_snapshots(cluster, folder, elections=0, late=5):
    """Only the snapshots of the last nodes, a minority, have the elections and the keys `late/`."""
    await cluster[0].kv.put("k", "before")
    await until(lambda: len(in_role(cluster, "voter")) == len(cluster.nodes) - 1, "all vote")
    majority = len(cluster.nodes) // 2 + 1
    for node in cluster.nodes[:majority]:
        await back_up(cluster, node, folder)
    await elect(cluster, elections)
    await put(cluster[0], "late", late)
    for node in cluster.nodes[majority:]:
        await back_up(cluster, node, folder)


async def put_back(cluster, folder, *starting):
    await crash(cluster, *cluster.nodes)
    for node in cluster.nodes:
        restore(node, folder)
    for name in starting:
        await cluster.start(name)


async def check_that_it_follows(cluster, name, new):
    node = cluster[name]
    await until(lambda: incidents(node), "it has stood aside")
    await until(lambda: member(node).group and member(node).group.electable is None, "it votes again")
    await member(node).handle_request("fdn.raft.transfer", {"target": member(node).me})
    assert (len(await node.kv.list("new/")), len(await node.kv.list("late/"))) == (new, 0)


@pytest.mark.long(keep_one_in=7)
@pytest.mark.parametrize(
    ("before", "after", "late", "new", "is_stamped"),
    [
        (0, 0, 5, 10, True),
        (1, 0, 5, 10, True),
        (3, 0, 20, 1, True),
        (1, 2, 120, 1, True),
        (1, 0, 5, 120, True),
        (1, 0, 5, 10, False),
        (0, 0, 120, 1, False),
        (1, 0, 120, 150, False),
        (3, 0, 120, 1, False),
    ],
)
@virtual
async def test_a_latecomer_follows_and_disturbs_no_leader(tmp_path, before, after, late, new, is_stamped):
    with contextlib.ExitStack() as older_release:
        if not is_stamped:
            older_release.enter_context(
                mock.patch("fdn.coordination.raft_group.local_log.make_stamp", return_value=b"")
            )
        async with Cluster(3, expect=3, consensus=SHORT_LOG) as cluster:
            await take_snapshots(cluster, tmp_path, before, late)
            older_release.close()
            await put_back(cluster, tmp_path, "n1", "n2")
            await put(cluster["n1"], "new", new)
            await elect(cluster, after)
            term = member(cluster["n1"]).group.term
            latecomer = await cluster.start("n3")
            assert await latecomer.kv.get("late/0", consistency="local") is None
            await cluster.advance(2)
            assert member(cluster["n1"]).group.term == term
            await check_that_it_follows(cluster, "n3", new)
            assert [len(incidents(it)) for it in cluster.nodes] == [0, 0, 1]
            assert incidents(latecomer)[0].read_text().count('{"key":"late/') == late


@pytest.mark.parametrize(("elections", "restarts"), [(0, False), (1, True), (3, False), (3, True)])
@virtual
async def test_the_first_acknowledgement_stays_while_one_of_its_holders_is_down(tmp_path, elections, restarts):
    async with Cluster(3, expect=3) as cluster:
        await take_snapshots(cluster, tmp_path, elections)
        await put_back(cluster, tmp_path, "n1", "n2")
        await put(cluster["n1"], "new", 1)
        await crash(cluster, *cluster.nodes[1 - restarts : 2])
        await cluster.start("n3")
        if restarts:  # n1 may not know that its entries are committed
            await cluster.start("n1")
            await cluster.advance(3)
            await cluster.start("n2")
        await check_that_it_follows(cluster, "n3", 1)


@pytest.mark.long
@virtual
async def test_two_latecomers_of_five_follow_also_after_a_second_restore(tmp_path):
    async with Cluster(5, expect=5) as cluster:
        await take_snapshots(cluster, tmp_path, 2)
        for new in (2, 1):
            await put_back(cluster, tmp_path, "n1", "n2", "n3")
            await put(cluster["n1"], "new", new)
            await asyncio.gather(cluster.start("n4"), cluster.start("n5"))
            for name in ("n4", "n5"):
                await check_that_it_follows(cluster, name, new)


@pytest.mark.long
@virtual
async def test_a_latecomer_follows_when_it_alone_is_restored_again(tmp_path):
    async with Cluster(3, expect=3) as cluster:
        await take_snapshots(cluster, tmp_path, 1)
        await put_back(cluster, tmp_path, "n1", "n2")
        for new in (1, 2):
            await put(cluster["n1"], "new", new)
            await cluster.start("n3")
            await check_that_it_follows(cluster, "n3", new)
            await cluster.advance(1.5)
            await crash(cluster, cluster["n3"])
            restore(cluster["n3"], tmp_path)


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_the_newest_snapshot_wins_if_it_starts_first_although_its_facts_lag(tmp_path, seed):
    async with Cluster(3, expect=3, seed=seed) as cluster:
        await take_snapshots(cluster, tmp_path)
        shutil.copy(tmp_path / "n1/consensus/acknowledged.json", tmp_path / "n3/consensus")
        await put_back(cluster, tmp_path, "n3")
        await cluster.advance(3)
        await asyncio.gather(cluster.start("n1"), cluster.start("n2"))
        assert len(await cluster["n1"].kv.list("late/")) == 5


@virtual
async def test_the_loss_outlasts_a_crash_and_a_restart_until_its_file_is_removed(tmp_path):
    async with Cluster(3, expect=3) as cluster:
        await take_snapshots(cluster, tmp_path, 1)
        await put_back(cluster, tmp_path, "n1", "n2")
        await put(cluster["n1"], "new", 1)
        with mock.patch.object(SqliteStorage, "clear", side_effect=OSError("the disk fails")):
            await cluster.start("n3")
            await until(lambda: "the disk fails" in str(problems(cluster["n1"])), "the last step has failed")
        for _ in range(2):
            await crash(cluster, cluster["n3"])
            node = await cluster.start("n3")
            await check_that_it_follows(cluster, "n3", 1)
        (loss,) = losses(node)
        (kept,) = node._identity.folder.glob("consensus.discarded-*/raft.sqlite")
        assert all(it in loss.reason for it in ("5 write(s)", "'late/4'", " UTC; ", str(kept.parent)))
        assert "secret" not in incidents(node)[0].read_text()
        incidents(node)[0].unlink()
        assert not losses(node)


@virtual
async def test_a_node_that_outlives_the_restore_ends_its_watches_and_follows(tmp_path):
    async with Cluster(3, expect=3) as cluster:
        await take_snapshots(cluster, tmp_path, 1, 20)
        watching = asyncio.ensure_future(anext(aiter(cluster["n3"].kv.watch("new/0"))))
        await cluster.advance(0.1)
        await crash(cluster, *cluster.nodes[:2])
        for node in cluster.nodes[:2]:
            cluster.cut("n3", node.name)
            restore(node, tmp_path)
        first = await cluster.start("n1", join=())
        await cluster.start("n2", join=[first.settings.bind])
        await put(cluster["n1"], "new", 1)
        cluster.heal()
        await check_that_it_follows(cluster, "n3", 1)
        with pytest.raises(fdn.Compacted):
            await asyncio.wait_for(watching, 1)


@virtual
async def test_an_uncommitted_tail_is_no_other_history():
    async with Cluster(3, expect=3) as cluster:
        leader, voter = await leader_and(cluster, "voter")
        await leader.kv.put("k", "acknowledged")
        for node in cluster.nodes:
            if node is not leader:
                cluster.cut(leader.name, node.name)
        with pytest.raises(fdn.Error):
            await leader.kv.put("k", "uncommitted", timeout=1)
        await voter.kv.put("k", "later")
        await crash(cluster, leader)
        cluster.heal()
        leader = await cluster.start(leader.name)
        await cluster.advance(2)
        assert (await leader.kv.get("k", consistency="local")).value == b"later"
        assert not problems(voter)
        assert not list(leader._identity.folder.glob("consensus.*"))


@virtual
async def test_recovery_judges_as_the_nodes_do_and_reports_what_it_discards(tmp_path):
    async with Cluster(3, expect=3) as cluster:
        await take_snapshots(cluster, tmp_path, 3)
        await put_back(cluster, tmp_path)
        n1, n2, n3 = (Path(it.settings.data_dir) for it in cluster.nodes)
        with SurvivingLogs([n1, n2, n3]) as remains:
            assert "start them" in remains.why_none
            assert "UTC; start n3 first" in remains.describe_newest()
        with SurvivingLogs([n1, n3]) as remains:  # n1 would wait for n2
            assert remains.best.identity.name == "n3"
        with SurvivingLogs([n1]) as remains:
            cluster_id = recover_from(remains.best)
        with SurvivingLogs([n3]) as remains:
            follow_recovery(remains.best.identity, cluster_id)
        await cluster.start("n1", join=())
        node = await cluster.start("n3")
        await until(lambda: losses(node), "the loss shows")
        assert "5 write(s)" in losses(node)[0].reason
