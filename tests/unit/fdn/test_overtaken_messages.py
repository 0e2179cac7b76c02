"""A client's messages that its frozen node has in flight do not arrive behind the client's newer messages."""

import asyncio

import pytest

from fdn.testing import Cluster, until, virtual


async def receive(node, verb, name):
    numbers = []

    async def take(message: tuple[int, bytes]) -> None:
        numbers.append(message[0])

    if verb == "cast":
        node.serve(name, take, concurrency=1)
    else:
        await node.subscribe(name, take)
    return numbers


@pytest.mark.parametrize("verb", ["cast", "publish"])
@pytest.mark.parametrize("size", [0, 6_000_000])
@pytest.mark.parametrize("next_node", ["n2", "n3"])
@virtual
async def test_the_receiver_drops_and_counts_only_the_overtaken_messages(verb, size, next_node, monkeypatch):
    async with Cluster(3, preset="wan") as cluster, cluster.client(0) as client:
        ticks = await receive(cluster[2], verb, "ticks")
        orders = await receive(cluster[2], verb, "orders")
        send = getattr(client, verb)
        await asyncio.sleep(2)
        await send("ticks", [0, b""])
        await until(lambda: ticks)
        monkeypatch.setattr(client._core.connection.addresses, "next_round", lambda: [cluster[next_node].endpoint])
        cluster.cut(0, 2)  # keeps the messages in flight
        await send("ticks", [1, bytes(size)])
        await getattr(cluster[0], verb)("orders", [0, b""])
        await asyncio.sleep(0.1)
        cluster.pause(0)
        await until(lambda: client.node_name == next_node, timeout_s=20)
        await send("ticks", [2, b""])
        await until(lambda: 2 in ticks)
        cluster.heal()
        cluster.resume(0)
        await asyncio.sleep(2)
        await getattr(cluster[0], verb)("ticks", [3, b""])
        await until(lambda: 3 in ticks)
        assert (ticks, orders) == ([0, 2, 3], [0])
        assert cluster[2]._recorder.drops.count == 1
