"""A client that closes while a stream stores its events."""

import asyncio

import fdn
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


@virtual
async def test_close_does_not_wait_for_a_stream_without_a_majority():
    async with Cluster(3) as cluster:
        await cluster[0].streams.create("chat", ["room.>"])
        client = cluster.client(0, timeout=300)
        await client.publish("room.a", 0)
        cluster.kill(1)
        cluster.kill(2)
        publishing = asyncio.gather(client.publish("room.a", 1), return_exceptions=True)
        await asyncio.sleep(0.1)
        await asyncio.wait_for(client.close(), 2)
        assert isinstance((await publishing)[0], fdn.Error)
