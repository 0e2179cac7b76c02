import asyncio

import pytest

import fdn
from fdn.cli.root import run
from tests.unit.fdn.services.streams.consumers.orders import group


def test_a_client_reads_only_what_its_rules_allow(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for line in ["keys init", "keys issue n1", "keys issue eu --client", "acl set allow eu subscribe orders.eu"]:
        assert run(line.split()) == 0

    async def main():
        async with asyncio.timeout(120), fdn.Node(key_file="keys/n1.key", data_dir="data") as node:
            await node.streams.create("orders", ["orders.>"])
            await node.publish("orders.us", 1)
            await node.publish("orders.eu", 2)
            async with fdn.Client(node.endpoint, key_file="keys/eu.key", timeout=60) as client:
                assert [it.payload async for it in client.replay("orders.eu")] == [2]
                seen = asyncio.Queue()
                subscription = await client.subscribe("orders.eu", seen.put, durable="billing")
                assert (await seen.get()).sequence == 2
                for denied in (
                    anext(client.replay(stream="orders")),
                    client.subscribe("orders.*", durable="all"),
                    client.call("fdn.stream.dead.show", {"stream": "orders"}, channel="coordination"),
                ):
                    with pytest.raises(fdn.Denied):
                        await denied
            assert (subscription.closed, await group(node, "handled")) == (True, [1])

    asyncio.run(main())
