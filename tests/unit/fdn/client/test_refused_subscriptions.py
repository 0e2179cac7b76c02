"""A client whose subscriptions fit at no remaining node."""

import asyncio

import pytest

from fdn.settings import EventSettings
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_a_refused_subscription_moves_to_a_node_as_soon_as_that_returns(seed):
    async with Cluster(3, seed=seed, events=EventSettings(subscriptions_max=2)) as cluster, cluster.client(0) as client:
        for node in (cluster[1], cluster[2]):
            for subject in ("a", "b"):
                await node.subscribe(subject, lambda _: None)
        subscription = await client.subscribe("room")
        await asyncio.sleep(2)
        await cluster.stop(0)
        await asyncio.sleep(70)
        await cluster.start(0)
        await asyncio.sleep(5)
        await cluster[1].publish("room", 1)
        assert await subscription.next(1) is not None
