import asyncio

import pytest

from fdn.errors import DeadlineExceeded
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
