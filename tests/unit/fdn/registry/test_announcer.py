import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


async def same(value: int) -> int:
    return value


@virtual
async def test_many_services_work_here_at_once_and_reach_members_in_few_records():
    async with Cluster(2) as cluster:
        node, peer = cluster[0], cluster[1]
        records = set()
        for number in range(100):
            node.serve(f"s{number}", same)
            node.registry.register(f"r{number}", endpoint="db:1")
            assert len(node.offers()[node.id]) == number + 1
            assert node.registry.instances(f"r{number}")
            assert await node.call(f"s{number}", number) == number
            records.add(node._announcer.encoded)
        await node.withdraw("s0")
        assert not node.registry.instances("s0")
        await asyncio.sleep(1)
        assert len(records) < 20
        assert len(peer.registry.services()) == 199
        assert peer.registry.services() == node.registry.services()

        node.registry.register("brief", endpoint="db:1")
        node.registry.deregister("brief")  # the record is as it was
        await asyncio.sleep(1)
        assert not node.registry.instances("brief")

        node.serve("last", same)
        await node.subscribe("news")
        assert await peer.call("last", 1) == 1


@virtual
async def test_the_service_that_overfills_the_record_is_refused_and_all_before_it_are_published():
    async with Cluster(2) as cluster:
        served = set()

        def fill():
            for number in range(300):
                cluster[0].serve(f"s{number}", same, labels={"text": "x" * 256})
                served.add(f"s{number}")

        with pytest.raises(fdn.Overloaded, match="members accept"):
            fill()
        await asyncio.sleep(2)
        assert set(cluster[0].registry.services()) == set(cluster[1].registry.services()) == served
