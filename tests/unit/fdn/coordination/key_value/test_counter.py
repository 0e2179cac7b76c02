import asyncio

import pytest

from fdn.errors import BadRequest
from fdn.testing import Cluster, virtual


@virtual
async def test_nothing_that_was_added_is_lost() -> None:
    async with Cluster(2) as cluster:
        assert await cluster[0].counter("hits").get() == 0
        await asyncio.gather(*(cluster[number % 2].counter("hits").add(2) for number in range(20)))
        assert await cluster[1].counter("hits").get() == 40
        assert await cluster[1].counter("hits").add(-50) == -10


@virtual
async def test_no_two_callers_get_the_same_number() -> None:
    async with Cluster(2) as cluster:
        sequences = [node.sequence("invoice", block=3) for node in cluster.nodes]
        numbers = await asyncio.gather(*(sequences[number % 2].next() for number in range(20)))
        assert len(set(numbers)) == 20
        assert min(numbers) == 1
        alone = cluster[0].sequence("order", block=1)
        assert [await alone.next() for _ in range(3)] == [1, 2, 3]
        together = cluster[0].sequence("ticket", block=5)
        assert sorted(await asyncio.gather(*(together.next() for _ in range(10)))) == [*range(1, 11)]
        with pytest.raises(BadRequest, match="block=0"):
            cluster[0].sequence("ticket", block=0)


@virtual
async def test_a_counter_only_seeds_or_reads_the_sequence_of_its_name() -> None:
    async with Cluster(1) as cluster, cluster.client() as client:
        node = cluster[0]
        await node.counter("orders").add(1000)
        assert await node.sequence("orders", block=1).next() == await node.counter("orders").get() == 1001
        await node.kv.delete("fdn.counter/orders")
        assert await node.sequence("orders").next() == 1
        for face, amount in ((client, -50), (node, 1)):
            with pytest.raises(BadRequest, match="sequence of that name"):
                await face.counter("orders").add(amount)
        assert await client.sequence("orders").next() == 101
        assert await node.kv.list("fdn.counter/", returns=int) == {"fdn.counter/orders": 200}
