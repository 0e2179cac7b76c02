"""A client whose connection ends without its node noticing, as after a change of a NAT's address."""

import asyncio

import pytest
import zmq

from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("nodes", [1, 2])
@virtual
async def test_a_lost_connection_keeps_no_share_of_its_group(nodes: int):
    async with Cluster(nodes) as cluster:
        client, heard = cluster.client(cluster[0]), []
        await client.subscribe("orders", lambda event: heard.append(event.payload), queue="billing")
        await asyncio.sleep(2)
        for socket in list(client._sockets._open.values()):
            socket.cable.close = lambda *_: None
            socket.on_frame = lambda *_: None
            socket._end(zmq.EVENT_DISCONNECTED)
        await asyncio.sleep(1)
        assert client.node["name"] == cluster[nodes - 1].name
        for number in range(10):
            await cluster[0].publish("orders", number)
        await asyncio.sleep(1)
        assert heard == list(range(10))
