"""The watches of a worker and of a client outlive their leader, and all voters."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.coordination.raft_group.test_histories import put, take_snapshots
from tests.unit.fdn.coordination.raft_group.test_rollback import crash, restore
from tests.unit.fdn.coordination.voters import in_role


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("is_restored", "idle_s", "new"), [(True, 1, 1), (True, 35, 60), (False, 35, 1)])
@virtual
async def test_a_watch_misses_no_change_in_silence(tmp_path, is_restored, idle_s, new):
    async with Cluster(3, expect=3) as cluster:
        await take_snapshots(cluster, tmp_path, late=0)
        voters = list(cluster.nodes)
        worker = await cluster.start("w1", stateless=True)
        stores = [worker.kv, cluster.client(*voters).kv]
        await put(worker, "lost", 30)
        revision = await worker.kv.put("new/first", "1")
        watches = [it.watch("new/", since=revision) for it in stores]
        assert [(await anext(it)).key for it in watches] == ["new/first"] * 2
        waiting = asyncio.gather(*map(anext, watches), return_exceptions=True)
        of_future = asyncio.gather(*(anext(it.watch("future/", since=revision + 100)) for it in stores))
        await cluster.advance(idle_s)

        await crash(cluster, *voters)
        for node in voters:
            if is_restored:
                restore(node, tmp_path)
            await cluster.start(node.name)
        await put(cluster["n1"], "new", new)

        found = await asyncio.wait_for(waiting, 60)
        if is_restored:
            assert [type(it) for it in found] == [fdn.Compacted] * 2
            of_future.cancel()
            await asyncio.gather(of_future, return_exceptions=True)
        else:
            assert [it.key for it in found] == ["new/0"] * 2
            await put(worker, "future", 100)
            assert [it.revision for it in await of_future] == [revision + 100] * 2


@pytest.mark.parametrize(("fault", "idle_s"), [("pause", 3), ("partition", 45)])
@virtual
async def test_a_watch_leaves_a_replaced_leader_before_that_is_declared_dead(fault, idle_s):
    async with Cluster(3, expect=3, preset="lan") as cluster:
        voters = list(cluster.nodes)
        worker = await cluster.start("w1", stateless=True)
        revision = await worker.kv.put("k", "before", timeout=30)
        watches = [it.kv.watch("k", since=revision + 1) for it in (worker, cluster.client(worker))]
        waiting = asyncio.gather(*map(anext, watches))
        await cluster.advance(idle_s)
        [leader] = in_role(cluster, "leader")
        if fault == "pause":
            cluster.pause(leader)
        else:
            cluster.partition([leader], [worker, *(it for it in voters if it is not leader)])
        await worker.kv.put("k", "after")
        assert [it.now.value for it in await asyncio.wait_for(waiting, 0.5)] == [b"after"] * 2
        await cluster.recover()


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("new", [1, 60])
@virtual
async def test_a_new_watch_ends_and_a_wait_goes_on_in_an_older_store(tmp_path, new):
    async with Cluster(3, expect=3) as cluster:
        await take_snapshots(cluster, tmp_path, late=0)
        voters = list(cluster.nodes)
        stores = [cluster.client(*voters).kv, (await cluster.start("w1", stateless=True)).kv]
        await put(voters[0], "lost", 30)
        listing = await voters[0].kv.list("new/")

        watches = [asyncio.ensure_future(anext(it.watch("new/", since=listing.revision + 1))) for it in stores]
        waits = asyncio.gather(*(it.wait("new/0", bool, timeout=200) for it in stores))
        await cluster.advance(1)

        await crash(cluster, *voters)
        for node in voters:
            restore(node, tmp_path)
            await cluster.start(node.name)
        await put(cluster["n1"], "new", new)

        for watch in watches:
            with pytest.raises(fdn.Compacted):
                await asyncio.wait_for(watch, 60)
        assert all(await asyncio.wait_for(waits, 60))
