import asyncio

import pytest

from fdn.errors import DeadlineExceeded, Error
from fdn.testing import Cluster, virtual


@virtual
async def test_a_latch_opens_when_all_have_counted_down() -> None:
    async with Cluster(2) as cluster:
        latches = [node.latch("ready", 3) for node in cluster.nodes]
        waits = asyncio.create_task(latches[0].wait())
        for left in (2, 1):
            assert await latches[1].count_down() == left
        with pytest.raises(DeadlineExceeded):
            await latches[1].wait(timeout=1.0)
        assert await latches[0].count_down() == 0
        await waits
        await latches[1].wait()
        await latches[1].reset()
        assert await latches[1].count_down() == 2
        await cluster[0].latch("nobody to wait for", 0).wait()


@pytest.mark.parametrize("face", ["node", "client"])
@virtual
async def test_a_repeated_countdown_counts_once(face) -> None:
    async with Cluster(1) as cluster:
        server = cluster[0]
        caller = await cluster.start("worker", stateless=True) if face == "node" else cluster.client(0)
        await caller.kv.put("session", b"", timeout=60)
        for earlier in (0, 1, 2):
            for is_request_lost in (False, True):
                await caller.latch("ready", 3).reset()
                for _ in range(earlier):
                    await server.latch("ready", 3).count_down()
                cluster.cut(*((caller, server) if is_request_lost else (server, caller)), one_way=True)
                with pytest.raises((Error, TimeoutError)):
                    await asyncio.wait_for(caller.latch("ready", 3).count_down(timeout=0.2), 0.5)
                cluster.heal()
                await cluster.advance(2)
                assert await caller.latch("ready", 3).count_down() == 2 - earlier
                assert await caller.latch("ready", 3).count_down() == 1 - earlier
        assert [it.key for it in await server.kv.list("fdn.latch/")] == ["fdn.latch/ready"]


@virtual
async def test_a_watch_shows_no_stored_count_and_a_reset_deletes_it() -> None:
    async with Cluster(1) as cluster:
        kv, latch = cluster[0].kv, cluster[0].latch("ready", 1)
        since = (await kv.list("")).revision + 1
        await latch.count_down()
        assert len(await kv.list("fdn.latch/ready/fdn.count")) == 1
        await latch.reset()
        assert not await kv.list("fdn.latch/ready/fdn.count")
        await kv.put("end", "")
        async for change in kv.watch("", prefix=True, since=since):
            assert not change.key.endswith("/fdn.count")
            if change.key == "end":
                break


@virtual
async def test_concurrent_countdowns_each_count_also_under_the_longest_name() -> None:
    async with Cluster(1) as cluster:
        for name in ("ready", "x" * 1014):
            latch = cluster[0].latch(name, 4)
            assert sorted(await asyncio.gather(*(latch.count_down() for _ in range(6)))) == [-2, -1, 0, 1, 2, 3]
            await latch.reset()
        assert not await cluster[0].kv.list("fdn.latch/")


@virtual
async def test_a_gate_is_open_until_somebody_closes_it() -> None:
    async with Cluster(1) as cluster:
        gate = cluster[0].gate("maintenance")
        await gate.wait()
        await gate.close()
        with pytest.raises(DeadlineExceeded, match="did not reach the wanted state"):
            await gate.wait(timeout=1.0)
        waits = asyncio.create_task(gate.wait())
        await asyncio.sleep(0.1)
        await gate.open()
        await waits


@virtual
async def test_a_latch_opens_for_no_caller_before_that_callers_count(caplog) -> None:
    async with Cluster(1) as cluster:
        low, high = cluster[0].latch("ready", 2), cluster.client().latch("ready", 4)
        assert [await it.count_down() for it in (low, high, high)] == [1, 2, 1]
        await low.wait()
        with pytest.raises(DeadlineExceeded):
            await high.wait(timeout=1)
        assert "began with the count 2" in caplog.text
        assert await asyncio.gather(high.wait(), high.count_down()) == [None, 0]
        await high.reset()  # the next use may have any count
        assert [await low.count_down(), await low.count_down(), await low.wait()] == [1, 0, None]


@virtual
async def test_a_latch_of_an_earlier_release_ignores_a_stored_count() -> None:
    async with Cluster(1) as cluster:
        await cluster[0].latch("ready", 2).count_down()
        await cluster[0].kv.delete("fdn.latch/ready")
        await cluster[0].kv.put("fdn.latch/ready", "1")
        latch = cluster[0].latch("ready", 5)
        assert [await latch.count_down(), await latch.wait()] == [0, None]


@pytest.mark.parametrize("face", ["node", "client"])
@virtual
async def test_a_timeout_of_zero_checks_once(face) -> None:
    async with Cluster(1) as cluster:
        api = cluster[0] if face == "node" else cluster.client()
        gate, latch, semaphore = api.gate("it"), api.latch("it", 1), api.semaphore("it", 1)
        await gate.close()
        async with await semaphore.acquire(timeout=0):
            for wait in (gate.wait, latch.wait, semaphore.acquire):
                with pytest.raises(DeadlineExceeded, match=r"wanted state|has it, 0 others"):
                    await wait(timeout=0)
        await asyncio.gather(gate.open(), latch.count_down())
        await asyncio.gather(gate.wait(timeout=0), latch.wait(timeout=0))
