"""The queues towards and inside a client are bounded in bytes, and a client that keeps up loses nothing."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.settings import DataSettings, EventSettings
from fdn.testing import Cluster, virtual

SIZE = 100_000
WINDOW = 10  # messages
SETTINGS = {
    "data": DataSettings(client_window_bytes=WINDOW * SIZE),
    "events": EventSettings(queue_bytes_max=WINDOW * SIZE),
}


def picture(number):
    return [number, bytes(SIZE)]


def sender_of(cluster, who):
    return {"its node": cluster[0], "another node": cluster[1], "a client": cluster.client(0)}[who]


@pytest.mark.parametrize("who", ["its node", "another node", "a client"])
@pytest.mark.parametrize("verb", ["publish", "cast"])
@virtual
async def test_a_burst_of_large_messages_waits_for_a_client_that_keeps_up(who, verb):
    numbers, queued = [], []

    async def handle(value):
        numbers.append(getattr(value, "payload", value)[0])
        queued.append(receiver.pending if verb == "publish" else receiver._service.queued)
        await asyncio.sleep(0.02)

    async with Cluster(2, **SETTINGS) as cluster:
        client = cluster.client(0)
        receiver = await (client.subscribe if verb == "publish" else client.serve)("pictures", handle, concurrency=1)
        send = getattr(sender_of(cluster, who), verb)
        for number in range(300):
            await send("pictures", picture(number))
        await cluster.advance(10)
        assert numbers == list(range(300))
        assert max(queued) <= WINDOW + 1


@pytest.mark.parametrize("pause_s", [1e6, 0.5], ids=["hung", "slow"])
@virtual
async def test_a_client_that_falls_behind_loses_its_oldest_events_and_frees_the_publisher(pause_s):
    events, is_slow = [], True
    may_go_on = asyncio.Event()

    async def handle(event):
        events.append((event.payload[0], event.missed))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(may_go_on.wait(), pause_s if is_slow else 0)

    async with Cluster(2, **SETTINGS) as cluster:
        subscription = await cluster.client(0).subscribe("pictures", handle)
        for number in range(300):
            await cluster[0].publish("pictures", picture(number))
        assert subscription.pending <= WINDOW + 1
        assert len(events) < 100
        may_go_on.set()
        await cluster.advance(5)
        assert events[-1][0] == 299
        assert len(events) + sum(missed for _, missed in events) == 300


@pytest.mark.parametrize("observers", [[], [fdn.Observer()]], ids=["switched", "observed"])
@virtual
async def test_a_hung_service_makes_its_senders_wait_and_delays_nothing_else_of_its_client(observers):
    numbers = []
    may_go_on = asyncio.Event()

    async def handle(value):
        await may_go_on.wait()
        numbers.append(value[0])

    async with Cluster(2, app=fdn.App("a", observers=observers), **SETTINGS) as cluster:
        client = cluster.client(0)
        service = await client.serve("pictures", handle, concurrency=1)
        await client.serve("echo", lambda value: value)
        news = await client.subscribe("news")
        sent = 0
        with pytest.raises(fdn.DeadlineExceeded):  # noqa: PT012
            while sent < 1000:
                await cluster[1].cast("pictures", picture(sent))
                sent += 1
        assert service._service.queued <= WINDOW + 1
        assert await cluster[1].call("echo", 1) == await client.call("echo", 1) == 1
        await cluster[1].publish("news", 1)
        assert await news.next(1) is not None
        may_go_on.set()
        await cluster.advance(5)
        assert numbers == list(range(sent))


@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize("options", [{}, {"concurrency": 2, "ordered_by": lambda _: 0}], ids=["queue", "one key"])
@virtual
async def test_large_values_with_latest_replace_each_other_and_hold_up_no_publisher(is_client, options):
    numbers = []

    async def handle(value):
        numbers.append(getattr(value, "payload", value)[0])
        await asyncio.sleep(1)

    async with Cluster(1, **SETTINGS) as cluster:
        node = cluster[0]
        subscription = await (cluster.client() if is_client else node).subscribe("camera", handle, **options)
        for number in range(50):
            await node.publish("camera", [number, bytes(2 * WINDOW * SIZE)], latest="front")
            await asyncio.sleep(0.01)
        await cluster.advance(5)
        assert numbers[-1] == 49
        assert len(numbers) <= 4
        replaced = (await node.stats()).dispatch.superseded + is_client * subscription.superseded
        assert len(numbers) + replaced == 50
