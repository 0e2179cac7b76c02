"""A node's subscription that its program has read, and no longer refers to."""

import asyncio
import contextlib
import gc

import pytest

from fdn.settings import EventSettings
from fdn.testing import Cluster, virtual


async def loop_over(node):
    async for _ in await node.subscribe("room"):
        pass


async def poll(node):
    subscription = await node.subscribe("room")
    while True:
        await subscription.next(1)


@pytest.mark.parametrize("read", [loop_over, poll])
@virtual
async def test_a_cancelled_reader_does_not_stop_the_other_subscribers(read):
    async with Cluster(2, events=EventSettings(queue_max=4)) as cluster:
        heard = []
        await cluster[0].subscribe("room", lambda number: heard.append(number))
        reader = asyncio.create_task(read(cluster[0]))
        await asyncio.sleep(3)
        gc.collect()
        assert cluster[0]._events.stats().subscriptions == 2
        reader.cancel()
        await asyncio.wait([reader])
        del reader
        await asyncio.sleep(0.1)
        gc.collect()
        await asyncio.sleep(1)
        assert cluster[0]._events.stats().subscriptions == 1
        for number in range(20):
            await cluster[0].publish("room", number)
        await asyncio.sleep(1)
        assert heard == list(range(20))


@virtual
async def test_a_subscription_outlives_its_cancelled_reader_while_the_program_refers_to_it():
    async with Cluster(1) as cluster:
        subscription = await cluster[0].subscribe("room")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(aiter(subscription)), 1)
        gc.collect()
        await cluster[0].publish("room", 1)
        assert (await subscription.next(1)).payload == 1
        await subscription.close()
        assert await cluster[0].publish("room", 2) == 0


@pytest.mark.parametrize("error", [ValueError, KeyError])
@virtual
async def test_dropping_a_subscription_does_not_acknowledge_its_last_event(error):
    async def fail_at_the_first_event(node):
        with contextlib.suppress(ValueError):
            async for _ in await node.subscribe("jobs", queue="workers"):
                raise error

    async with Cluster(2) as cluster:
        reader, handled = asyncio.create_task(fail_at_the_first_event(cluster[0])), []
        await asyncio.sleep(1)
        publishing = asyncio.create_task(cluster[1].publish("jobs", 1, delivery="at_least_once"))
        await asyncio.gather(reader, return_exceptions=True)
        del reader
        gc.collect()
        await cluster[1].subscribe("jobs", lambda number: handled.append(number), queue="workers")
        await cluster.stop(0)
        await publishing
        await asyncio.sleep(5)
        assert handled == [1]
