"""`fdn.node.receivers`, which lets a PUSH wait for its receiver."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_a_node_counts_the_receivers_of_the_whole_cluster():
    async with Cluster(2) as cluster, cluster.client(0) as client:

        async def receivers(**question):
            return await client.call("fdn.node.receivers", question, channel="coordination")

        assert await receivers(publish="jobs.a") == await receivers(call="work") == {}
        for node in (cluster[0], cluster[0], cluster[1]):
            last = await node.subscribe("jobs.*", queue="workers")
        await cluster[1].subscribe(">")
        await client.serve("work", lambda: None)
        assert await receivers(publish="jobs.a") == {"workers": 2, "": 1}
        assert await receivers(subscribe="jobs.*") == {"workers": 3}
        assert await receivers(call="work") == {"": 1}
        await last.drain()
        await asyncio.sleep(1)
        assert await receivers(subscribe="jobs.*") == {"workers": 2}
        for question in ({}, {"publish": "a.*"}, {"publish": "a", "call": "b"}, {"call": 1}):
            with pytest.raises(fdn.BadRequest):
                await receivers(**question)
