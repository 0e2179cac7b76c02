"""A running client meets a cluster with another id at its addresses."""

import pytest

from fdn.cli.root import run
from fdn.client.known_cluster import KnownCluster
from fdn.coordination.founding.split_brain import new_cluster_id
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import three_voters

REPLACED = "another cluster has replaced"


@pytest.mark.parametrize("is_lost", [True, False])
@virtual
async def test_a_client_warns_only_if_its_cluster_is_replaced(is_lost, tmp_path, caplog):
    async with Cluster(data_dir="") as cluster:
        client = cluster.client(await cluster.start("n1", data_dir=str(tmp_path / "first")))
        await client.kv.put("paid", "yes")
        await cluster.advance(5)
        cluster.kill("n1")
        await cluster.advance(1)
        await cluster.start("n1", data_dir=str(tmp_path / ("empty" if is_lost else "first")))
        await cluster.advance(5)
        assert (await client.kv.get("paid") is None) == is_lost
        await cluster.advance(3)
        assert caplog.text.count(REPLACED) == is_lost


@virtual
async def test_a_client_does_not_warn_if_a_cluster_without_disks_restarts(caplog):
    async with Cluster(data_dir="") as cluster:
        await (await cluster.start("n1")).kv.put("seen", "yes")
        client = cluster.client(cluster["n1"])
        await client.kv.get("seen")
        await cluster.advance(5)
        cluster.kill("n1")
        await cluster.advance(1)
        await cluster.start("n1")
        await cluster.advance(5)
        assert await client.kv.get("seen") is None
        await cluster.advance(3)
        assert REPLACED not in caplog.text


@virtual
async def test_a_client_of_a_recovered_cluster_avoids_the_lost_voters():
    async with three_voters() as cluster:
        client = cluster.client(*cluster.nodes)
        await client.kv.put("balance", "0")
        await cluster.advance(1)
        for node in cluster.nodes:
            cluster.kill(node)
        await cluster.advance(1)
        assert run(["raft", "recover", cluster["n3"].settings.data_dir, "--yes"]) == 0
        survivor = await cluster.start("n3", join=())
        await client.kv.put("balance", "100", timeout=30)
        await survivor.stop()
        await cluster.start("n1", join=())
        await cluster.start("n2", join=["memory://n1"])
        await until(lambda: cluster["n1"].kv.get("balance", timeout=30), "the lost voters serve")
        await cluster.advance(5)
        await cluster.start("n3", join=())
        assert (await client.kv.get("balance", timeout=30)).value == b"100"


@pytest.mark.parametrize(
    ("known", "met", "is_avoided"),
    [
        ((200, True), (100, False), True),
        ((200, True), (100, True), True),
        ((200, True), (300, True), False),
        ((200, True), (300, False), False),
        ((200, False), (100, False), False),
    ],
)
def test_a_client_avoids_a_cluster_from_before_its_recovery_for_a_minute(known, met, is_avoided):
    known, met = (new_cluster_id(at, recovered=is_recovered) for at, is_recovered in (known, met))
    cluster = KnownCluster(lambda text: None)
    cluster.on_id(known)
    assert [cluster.refusal("there", met, now) is not None for now in (5, 64, 66)] == [is_avoided, is_avoided, False]
