"""An item that the program drops returns to its queue. The contract has the case that all four classes share."""

import asyncio
import gc

import pytest

from fdn.testing import Cluster, virtual

faces = pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])


@pytest.mark.parametrize("take", ["acquire", "try_acquire"])
@faces
@virtual
async def test_each_drop_costs_a_try_until_the_item_is_set_aside(is_client, take, caplog):
    async with Cluster(1) as cluster:
        queue = (cluster.client() if is_client else cluster[0]).queue("jobs", tries=2)
        await queue.put("job")
        for attempt in (1, 2):
            assert (await getattr(queue, take)()).attempt == attempt
            await cluster.advance(1)
        assert (await queue.try_acquire(), await queue.failed().size()) == (None, 1)
        assert "stays taken" not in caplog.text


@faces
@virtual
async def test_an_item_stays_held_while_the_program_can_release_it(is_client):
    async with Cluster(1) as cluster:
        owner = cluster.client() if is_client else cluster[0]
        await owner.queue("jobs").put("job")
        release = (await owner.queue("jobs").acquire()).release
        gc.collect()
        await cluster.advance(30)
        assert await release()
        del release
        await cluster.advance(1)
        assert await owner.queue("jobs").look() is None


@faces
@virtual
async def test_a_dropped_lock_or_permit_stays_taken(is_client):
    async with Cluster(1) as cluster:
        owner = cluster.client() if is_client else cluster[0]
        await owner.lock("lock").try_acquire()
        await owner.semaphore("permit", 1).try_acquire()
        gc.collect()
        await cluster.advance(30)
        assert await cluster[0].lock("lock").try_acquire() is None
        assert await cluster[0].semaphore("permit", 1).try_acquire() is None


@virtual
async def test_a_drain_does_not_wait_for_a_dropped_item():
    async with Cluster(2) as cluster:
        await cluster[0].queue("jobs").put("job")
        held = [await asyncio.create_task(cluster[1].queue("jobs").acquire())]
        asyncio.get_running_loop().call_later(1, held.clear)
        async with asyncio.timeout(5):
            await cluster[1].drain()
        assert await cluster[0].queue("jobs").size() == 1


@faces
@virtual
async def test_a_drop_after_the_end_of_the_owner_has_no_effect(is_client, caplog):
    async with Cluster(2) as cluster:
        owner = cluster.client() if is_client else cluster[1]
        await owner.queue("jobs").put("job")
        item = await owner.queue("jobs").acquire()
        await (owner.close() if is_client else owner.stop())
        caplog.clear()
        del item
        await cluster.advance(30)
        assert not [it for it in caplog.records if it.levelname == "ERROR" or "dropped" in it.getMessage()]
        assert not is_client or owner._port.is_closed()
