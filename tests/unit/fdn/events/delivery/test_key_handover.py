"""A key's at-least-once events keep their order when a client leaves its queue group."""

import asyncio

import pytest

from fdn.settings import DeliverySettings
from fdn.testing import Cluster, virtual

KEYS = 8
EVENTS = 160


async def publish(publisher, numbers):
    for number in numbers:
        await publisher.publish("frames", number, key=f"camera-{number % KEYS}", delivery="at_least_once")
        await asyncio.sleep(0.01)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("end", ["drain", "close"])
@pytest.mark.parametrize(("publisher", "successor"), [(0, 0), (1, 0), (0, 1), (1, 2)])
@virtual
async def test_a_key_keeps_its_order_when_a_client_leaves(end, publisher, successor):
    begun = []

    async def slow(event):
        begun.append(event.payload)
        await asyncio.sleep(0.1)

    async def fast(event):
        begun.append(event.payload)

    async with Cluster(3) as cluster, cluster.client(0) as leaving, cluster.client(successor) as staying:
        await leaving.subscribe("frames", slow, queue="detectors")
        await publish(cluster[publisher], range(KEYS * 4))
        await staying.subscribe("frames", fast, queue="detectors")
        await asyncio.gather(getattr(leaving, end)(), publish(cluster[publisher], range(KEYS * 4, EVENTS)))
        await asyncio.sleep(10)
    first_runs = list(dict.fromkeys(begun))
    for key in range(KEYS):
        assert [it for it in first_runs if it % KEYS == key] == list(range(key, EVENTS, KEYS))
    assert end == "close" or len(begun) == EVENTS


@pytest.mark.parametrize("limit", [{"member_wait_s": 2}, {"unhandled_max": 8}])
@virtual
async def test_a_drain_that_never_ends_holds_a_key_only_up_to_a_limit(limit, caplog):
    handled = []

    async def handle(event):
        handled.append(event.payload)

    async with (
        Cluster(1, delivery=DeliverySettings(**limit)) as cluster,
        cluster.client() as leaving,
        cluster.client() as staying,
    ):
        unread = await leaving.subscribe("frames", queue="detectors")
        await publish(cluster[0], [0])
        await staying.subscribe("frames", handle, queue="detectors")
        await unread.drain()
        await publish(cluster[0], range(KEYS, EVENTS, KEYS))
        await asyncio.sleep(3)
        assert handled == list(range(KEYS, EVENTS, KEYS))
    assert "overtake" in caplog.text
