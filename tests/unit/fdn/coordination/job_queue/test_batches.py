"""`Queue.batches` on an event loop. The contract has the cases that all four classes share."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual

faces = pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])


async def filled(owner, values, **options):
    queue = owner.queue("jobs", **options)
    for value in values:
        await queue.put(value)
    return queue


async def remaining(queue):
    """Take all waiting items, and return their values and attempts."""
    found = []
    while item := await queue.try_acquire():
        async with item:
            found.append((item.value, item.attempt))
    return found


@faces
@virtual
async def test_within_counts_from_the_first_item(is_client):
    async with Cluster(1) as cluster:
        queue = await filled(cluster.client() if is_client else cluster[0], "")
        now = asyncio.get_running_loop().time
        read = asyncio.ensure_future(anext(batches := queue.batches(10, within="3s")))
        await cluster.advance(20)
        began = now()
        for value in "ab":
            await queue.put(value)
            await cluster.advance(1)
        async with await read as batch:
            assert ([item.value for item in batch], now() - began) == ([b"a", b"b"], pytest.approx(3, abs=0.3))
        await batches.aclose()
        assert await queue.look() is None


@pytest.mark.parametrize("after_s", [0, 0.001, 0.002, 0.005, 0.01, 1])
@faces
@virtual
async def test_a_cancelled_read_costs_no_item_and_no_try(is_client, after_s):
    async with Cluster(1) as cluster:
        queue = await filled(cluster.client() if is_client else cluster[0], "ab", tries=1)
        async with contextlib.aclosing(queue.batches(3, within=5)) as batches:
            for _ in range(3):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(batches), after_s)
            async with await anext(batches) as batch:
                assert [(item.value, item.attempt) for item in batch] == [(b"a", 1), (b"b", 1)]


@pytest.mark.parametrize("end", ["drain", "stop", "close"])
@virtual
async def test_the_end_of_the_owner_ends_the_loop_and_returns_an_incomplete_batch(end):
    async with Cluster(2) as cluster:
        queue = await filled(cluster[0], "ab")
        owner = cluster.client() if end == "close" else cluster[1]
        read = asyncio.ensure_future(anext(owner.queue("jobs").batches(3, within=60), None))
        await cluster.advance(2)
        assert await queue.size() == 0
        async with asyncio.timeout(3):
            await getattr(owner, end)()
            assert await read is None
        await cluster.advance(1)
        assert await remaining(queue) == [(b"a", 1), (b"b", 1)]
        assert end != "close" or owner._port.is_closed()


@faces
@virtual
async def test_an_item_keeps_its_own_outcome(is_client):
    async with Cluster(1) as cluster:
        queue = await filled(cluster.client() if is_client else cluster[0], "abcde")
        async with contextlib.aclosing(queue.batches(3)) as batches:
            batch = await anext(batches)
            await batch[0].release(done=False)
            async with batch:
                await batch[1].release(done=False)
            with pytest.raises(fdn.BadRequest, match="released already"):
                await batch.__aenter__()
            await (await anext(batches))[0].release()
            with pytest.raises(fdn.BadRequest, match="batches"):
                await anext(batches)
        assert await remaining(queue) == [(b"b", 3), (b"d", 2), (b"e", 1)]


@pytest.mark.parametrize("options", [{}, {"tries": 2}], ids=["default", "two"])
@faces
@virtual
async def test_a_bad_item_takes_no_other_item_to_the_failed_ones(is_client, options):
    async with Cluster(1) as cluster:
        queue = await filled(cluster.client() if is_client else cluster[0], "1x23", **options)
        done = []
        async with contextlib.aclosing(queue.batches(10)) as batches:
            while await queue.size():
                with contextlib.suppress(ValueError):
                    async with await anext(batches) as batch:
                        done += [int(item.value) for item in batch]
        assert (done, await remaining(queue.failed())) == ([1, 2, 3], [(b"x", 1)])


@faces
@virtual
async def test_a_last_try_joins_no_batch_that_has_begun(is_client):
    async with Cluster(1) as cluster:
        queue = await filled(cluster.client() if is_client else cluster[0], "abcd", tries=3)
        first = await queue.acquire()
        for _ in range(2):
            await (await queue.acquire()).release(done=False)
        await first.release(done=False)
        seen = []
        async with contextlib.aclosing(queue.batches(10)) as batches:
            for _ in range(3):
                async with await anext(batches) as batch:
                    seen.append([(item.value, item.attempt) for item in batch])
        assert seen == [[(b"a", 2)], [(b"b", 3)], [(b"c", 1), (b"d", 1)]]


@faces
@virtual
async def test_an_outage_delays_the_end_of_a_batch_by_one_timeout(is_client):
    async with Cluster(3) as cluster:
        await cluster[0].kv.put("ready", "")
        await cluster.advance(5)
        queue = await filled(cluster.client(0) if is_client else cluster[0], "abcdef", ttl=120)
        async with contextlib.aclosing(queue.batches(6)) as batches, asyncio.timeout(12), await anext(batches):
            cluster.partition([1], [2])
        cluster.heal()
        await cluster.advance(20)
        assert await queue.look() is None


@faces
@virtual
async def test_a_batch_has_no_item_whose_lease_has_ended(is_client):
    async with Cluster(3) as cluster:
        await cluster[0].kv.put("ready", "")
        await cluster.advance(5)
        queue = await filled(cluster.client(0, reconnect=False) if is_client else cluster[0], "a", ttl=3)
        read = asyncio.ensure_future(anext(batches := queue.batches(2, within=8)))
        await cluster.advance(1)
        cluster.partition([0])
        await cluster.advance(15)
        cluster.heal()
        async with await read as batch:
            assert [(item.value, item.state) for item in batch] == [(b"a", "safe")]
        await batches.aclose()


@pytest.mark.parametrize(("size", "within"), [(0, 1), (1.5, 1), (True, 1), (2, -1), (2, "soon"), (2, None)])
@virtual
async def test_an_invalid_batch_is_refused(size, within):
    async with Cluster(1) as cluster:
        with pytest.raises((fdn.BadRequest, fdn.ConfigError)):
            cluster[0].queue("jobs").batches(size, within)
