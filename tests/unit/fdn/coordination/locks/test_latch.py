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
