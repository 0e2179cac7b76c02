"""A client that closes while a stream stores its events."""

import asyncio

from fdn.testing import Cluster, virtual


@virtual
async def test_close_waits_for_the_acknowledgements_of_stored_events():
    async with Cluster(3) as cluster:
        await cluster[0].streams.create("chat", ["room.>"])
        client = cluster.client(0)
        await client.publish("room.a", 0)
        cluster.pause(1)
        cluster.pause(2)
        publishing = asyncio.gather(*(client.publish("room.a", it) for it in range(5)), return_exceptions=True)
        await asyncio.sleep(0.01)
        closing = asyncio.create_task(client.close())
        await asyncio.sleep(0.2)
        cluster.resume(1)
        cluster.resume(2)
        await closing
        assert await publishing == [None] * 5
