import asyncio

import pytest

from fdn.app import App
from fdn.errors import NoQuorum
from fdn.testing import Cluster, until, virtual

SEED = {"join": ("memory://n1",), "data_dir": ""}


def standing(node):
    return next(member.raft_status for member in node.members() if member.me)


@virtual
async def test_a_seed_bootstraps_after_its_wait_and_rejoins_after_a_crash():
    loop = asyncio.get_running_loop()
    async with Cluster() as cluster:
        started_at = loop.time()
        for _ in range(3):
            await cluster.start(**SEED)
        assert await cluster[2].latch("l", 3).count_down() == 2
        assert loop.time() - started_at >= 4
        await until(lambda: len(standing(cluster[0]).voters) == 3)
        cluster.kill(0)
        await cluster.advance(3)
        assert await (await cluster.start("n1")).latch("l", 3).count_down() == 1


@virtual
async def test_an_address_list_needs_expect(caplog):
    caplog.set_level("INFO", "fdn.coordination")
    async with Cluster() as cluster:
        node = await cluster.start(join=("memory://n1", "memory://n2"))
        for _ in range(2):
            with pytest.raises(NoQuorum, match=r"not its own.*expect=N"):
                await node.kv.put("k", "v")
    assert caplog.text.count("expect=N") == 1


@virtual
async def test_both_groups_name_the_same_node_to_restart(caplog):
    async with Cluster() as cluster:
        await cluster.start(**SEED)
        survivor = await cluster.start(**SEED)
        await survivor.kv.put("k", "v", ephemeral=True)
        await cluster[0].stop()
        cluster.partition([1])
        await (await cluster.start("n1")).kv.put("k", "other", ephemeral=True)
        cluster.heal()
        await until(lambda: all(standing(node).problems for node in cluster.nodes))
        new, old = (standing(node).cluster_id for node in cluster.nodes)
        (report,) = {standing(node).problems["two_groups"] for node in cluster.nodes}
        assert f"{old} (n2) and {new} (n1)" in report
        assert "restart n1:" in report
        await cluster.advance(40)
        assert caplog.messages.count(report) == 2
        await cluster[0].stop()
        assert (await (await cluster.start("n1")).kv.get("k")).value == b"v"
        await until(lambda: not standing(survivor).problems, timeout_s=2)


@virtual
async def test_nodes_whose_join_lists_them_all_start_without_a_warning(caplog):
    async with Cluster(expect=3) as cluster:
        join = [f"memory://{name}" for name in ("n1", "n2", "n3")]
        await asyncio.gather(*(cluster.start(name, join=join) for name in ("n1", "n2", "n3")))
        await cluster[0].kv.put("k", "v")
        assert [it.getMessage() for it in caplog.records if it.levelname in ("WARNING", "ERROR")] == []


@pytest.mark.long
@virtual
async def test_nodes_that_are_started_by_hand_log_no_warning(caplog):
    app = App("shop")

    @app.task
    async def ship() -> None: ...

    async with Cluster(app=app, expect=3) as cluster:
        starting = []
        for _ in range(3):
            starting.append(asyncio.create_task(cluster.start(join=("memory://n1",))))
            await asyncio.sleep(25)
        await asyncio.gather(*starting)
        await (await cluster[0].submit(ship)).result()
        assert [it.getMessage() for it in caplog.records if it.levelname in ("WARNING", "ERROR")] == []
