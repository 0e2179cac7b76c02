"""A queue's worker waits, finishes its item in a drain, and gets failed items again."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual

faces = pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])


def face(cluster, is_client):
    return cluster.client(0) if is_client else cluster[0]


async def sizes(queue):
    return await queue.size(), await queue.failed().size()


@pytest.mark.long(keep_one_in=2)
@faces
@virtual
async def test_iteration_waits_through_idle_times_and_outages_and_ends_with_its_owner(is_client):
    async with Cluster(3) as cluster:
        await cluster[0].kv.put("ready", "")
        owner, seen = face(cluster, is_client), []

        async def work():
            async for item in owner.queue("jobs"):
                async with item:
                    seen.append((item.value, item.attempt))

        worker = asyncio.create_task(work())
        await cluster.advance(6)
        cluster.partition([0])
        await cluster.advance(22)
        cluster.heal()
        await cluster.advance(4)
        for value in "ab":
            await cluster[1].queue("jobs").put(value)
        await cluster.advance(4)
        await owner.close()
        await asyncio.wait_for(worker, 10)
        assert (seen, await cluster[1].queue("jobs").look()) == ([(b"a", 1), (b"b", 1)], None)


@faces
@virtual
async def test_break_puts_an_unfinished_item_back(is_client):
    async with Cluster(1) as cluster:
        queue = face(cluster, is_client).queue("jobs")
        await queue.put("a")
        async for _ in queue:
            break
        async for item in queue:
            async with item:
                assert item.attempt == 2
            break
        assert await queue.look() is None


@pytest.mark.parametrize("iterates", [False, True])
@virtual
async def test_a_drain_finishes_the_held_item_and_takes_no_other(iterates):
    async with Cluster(2) as cluster:
        queue, done = cluster[0].queue("jobs"), []

        async def run(item):
            await asyncio.sleep(3)
            done.append(item.value)

        async def work():
            if iterates:
                async for item in cluster[1].queue("jobs"):
                    async with item:
                        await run(item)
            while not iterates:
                async with cluster[1].queue("jobs", timeout=600) as item:
                    await run(item)

        await queue.put("a")
        workers = [asyncio.create_task(work()) for _ in range(3)]
        await cluster.advance(1)
        draining = asyncio.create_task(cluster[1].drain())
        await cluster.advance(0.5)
        await queue.put("b")
        assert await draining
        await cluster.advance(5)
        assert [worker.done() for worker in workers] == [iterates] * 3
        for worker in workers:
            worker.cancel()
        item = await queue.try_acquire()
        assert (done, item.value, item.attempt) == ([b"a"], b"b", 1)


@pytest.mark.parametrize("passes", [0, 3, 9])
@faces
@virtual
async def test_a_taker_that_stops_waiting_costs_no_try(is_client, passes):
    async with Cluster(1) as cluster:
        queue = face(cluster, is_client).queue("jobs", timeout=60)
        await cluster[0].kv.put("ready", "")
        takers = [asyncio.create_task(queue.acquire()) for _ in range(8)]
        await cluster.advance(1)
        put = asyncio.create_task(cluster[0].queue("jobs").put("a"))
        for _ in range(passes):
            await asyncio.sleep(0)
        for taker in takers:
            taker.cancel()
        results = await asyncio.gather(put, *takers, return_exceptions=True)
        await cluster.advance(1)
        item = next((it for it in results if isinstance(it, fdn.Hold)), None) or await queue.try_acquire()
        assert item.attempt == 1


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("has_seen", [False, True])
@faces
@virtual
async def test_a_dead_worker_costs_a_try_only_if_it_has_seen_the_item(is_client, has_seen):
    async with Cluster(3) as cluster:
        queue = cluster[0].queue("jobs", timeout=60)
        await cluster[0].kv.put("ready", "")
        await cluster.advance(5)
        owner = cluster.client(2, reconnect=False) if is_client else cluster[2]
        taker = asyncio.create_task(owner.queue("jobs", timeout=60).acquire())
        await cluster.advance(1)
        if has_seen:
            await queue.put("a")
            await taker
        cluster.partition([2])
        if not has_seen:
            await queue.put("a")
        assert (await queue.acquire()).attempt == 1 + has_seen
        taker.cancel()
        await asyncio.gather(taker, return_exceptions=True)
        cluster.heal()


@faces
@virtual
async def test_only_items_without_explicit_tries_return_after_growing_pauses(is_client):
    async with Cluster(1) as cluster:
        owner, now, rounds = face(cluster, is_client), asyncio.get_running_loop().time, []
        queue = owner.queue("jobs")
        await queue.put("stays")
        with contextlib.suppress(ValueError):
            async with owner.queue("jobs", tries=1):
                raise ValueError
        await queue.put("returns")

        async def work():
            async for item in queue:
                assert item.value == b"returns"
                rounds.extend([now()] * (item.attempt == 1))
                await item.release(done=len(rounds) == 4)

        worker = asyncio.create_task(work())
        await cluster.advance(5)
        assert await sizes(queue) == (0, 2)
        await cluster.advance(120)
        pauses = [later - earlier for earlier, later in zip(rounds, rounds[1:], strict=False)]  # noqa: RUF007
        assert all(least - 0.1 <= pause <= least + 11 for pause, least in zip(pauses, (10, 20, 40), strict=True))
        assert await sizes(queue) == (0, 1)
        worker.cancel()
        assert len(await cluster[0].kv.list("fdn.queues/")) <= 2  # the schedule, and one mark


@virtual
async def test_a_clients_claim_gets_a_postponed_item_without_waiting():
    async with Cluster(1) as cluster:
        client = cluster.client()
        await client.queue("jobs").put("a")
        tries = 0
        while await (claim := client.claim("queue", "jobs", waits=False)).acquire():
            tries += await claim.release(done=False) is not None
        assert (tries, await sizes(client.queue("jobs"))) == (5, (0, 1))
        await cluster.advance(11)
        claim = client.claim("queue", "jobs", waits=False)
        assert await claim.acquire()
        await claim.release()


@faces
@virtual
async def test_an_item_belongs_to_the_block_of_a_task_that_was_just_created(is_client):
    async def fail(item):
        with contextlib.suppress(OSError):
            async with item:
                await asyncio.sleep(1)
                raise OSError

    async with Cluster(1) as cluster:
        queue = face(cluster, is_client).queue("jobs", tries=1)
        for value in "abc":
            await queue.put(value)

        async def work():
            async with asyncio.TaskGroup() as jobs:
                async for item in queue:
                    jobs.create_task(fail(item))

        worker = asyncio.create_task(work())
        await cluster.advance(4)
        assert worker.cancel()
        assert await sizes(queue) == (0, 3)


@virtual
async def test_closing_a_client_ends_its_busy_loop():
    async with Cluster(1) as cluster:
        client = cluster.client()
        for value in "ab":
            await client.queue("jobs").put(value)
        async with asyncio.timeout(30):
            async for item in client.queue("jobs"):
                async with item:
                    await client.close()
        assert await sizes(cluster[0].queue("jobs")) == (1, 0)


@virtual
async def test_closing_a_client_does_not_swallow_a_cancellation():
    async with Cluster(1) as cluster:
        client = cluster.client()
        workers = [asyncio.ensure_future(anext(aiter(client.queue("jobs")), None)) for _ in range(3)]
        await cluster.advance(3)
        for worker in workers:
            worker.cancel()
        await client.close()
        await asyncio.wait(workers)
        assert [worker.cancelled() for worker in workers] == [True] * 3
