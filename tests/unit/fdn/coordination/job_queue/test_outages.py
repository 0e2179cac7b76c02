"""A worker's loop outlasts an outage."""

import asyncio

from fdn.testing import Cluster, virtual


@virtual
async def test_a_block_that_ends_after_its_lease_in_an_outage_does_not_end_the_loop():
    async with Cluster(3) as cluster:
        queue = cluster[0].queue("scans", ttl=3)

        async def work():
            async for item in queue:
                async with item:
                    await asyncio.sleep(10)

        await queue.put("scan")
        worker = asyncio.create_task(work())
        await cluster.advance(1)
        for node in (cluster[1], cluster[2]):
            cluster.kill(node)
        await cluster.advance(30)
        assert not worker.done()
        worker.cancel()
