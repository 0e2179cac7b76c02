"""A client whose subscriptions fit at no remaining node."""

import asyncio
from unittest import mock

import msgspec
import pytest

from fdn.settings import EventSettings
from fdn.testing import Cluster, virtual


def fill(node) -> None:
    """Fill a node to twice its limit, as moving clients can."""
    options = {"queue": "", "policy": "wait", "queue_max": None, "concurrency": 1, "decoder": msgspec.msgpack.Decoder()}
    for subject in "abcd":
        node._events.add(subject, None, is_moving=True, **options)


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_a_refused_subscription_moves_to_a_node_as_soon_as_that_returns(seed):
    async with Cluster(3, seed=seed, events=EventSettings(subscriptions_max=2)) as cluster, cluster.client(0) as client:
        for node in (cluster[1], cluster[2]):
            fill(node)
        subscription = await client.subscribe("room")
        await asyncio.sleep(2)
        await cluster.stop(0)
        await asyncio.sleep(70)
        await cluster.start(0)
        await asyncio.sleep(5)
        await cluster[1].publish("room", 1)
        assert await subscription.next(1) is not None


@virtual
async def test_a_flapping_member_does_not_end_the_backoff_at_each_return():
    async with Cluster(4, events=EventSettings(subscriptions_max=2)) as cluster, cluster.client(0) as client:
        for index in (1, 2, 3):
            fill(cluster[index])
        await client.subscribe("room", lambda _: None)
        await asyncio.sleep(2)
        await cluster.stop(0)
        await asyncio.sleep(70)
        moves = client._core.moves
        with mock.patch.object(moves, "begin", wraps=moves.begin) as begin:
            for _ in range(10):
                await cluster.stop(3)
                await asyncio.sleep(3)
                await cluster.start(3)
                fill(cluster[3])
                await asyncio.sleep(3)
        assert 1 <= sum(it.args[1] == "refuses a subscription" for it in begin.call_args_list) <= 5
