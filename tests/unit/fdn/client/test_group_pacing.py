"""A slow client in a queue group makes the publishers of at-most-once events wait."""

import asyncio
import time

import pytest

import fdn.sync
from fdn.settings import DeliverySettings, EventSettings
from fdn.testing import Cluster, virtual

BURST = 20_000


def recorder(seen: list[int], run_s: float):
    async def handle(number: int) -> None:
        await asyncio.sleep(run_s)
        seen.append(number)

    return handle


async def hang(event: object) -> None:
    await asyncio.Event().wait()


def publisher_of(cluster: Cluster, name: str):
    return cluster.client(name.split()[-1]) if name.startswith("client") else cluster[name]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("sender", ["n1", "n2", "client of n1", "client of n2"])
@virtual
async def test_a_slow_member_gets_a_whole_burst(sender):
    async with Cluster(2, events=EventSettings(queue_max=256)) as cluster:
        seen, publisher = [], publisher_of(cluster, sender)
        members = await cluster.client("n1").subscribe("jobs", recorder(seen, 0.001), queue="workers")
        for number in range(BURST):
            await publisher.publish("jobs", number)
            assert members.pending < 3000
        await cluster.advance(30)
        assert seen == list(range(BURST))


@virtual
async def test_a_member_with_latest_slows_no_publisher():
    async with Cluster(1) as cluster:
        seen, clock = [], asyncio.get_running_loop().time
        await cluster.client().subscribe("jobs", recorder(seen, 0.1), queue="workers", latest=True)
        began = clock()
        for number in range(BURST):
            await cluster[0].publish("jobs", number)
        assert clock() - began < 1
        await cluster.advance(5)
        assert seen[-1] == BURST - 1


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("sender", ["n1", "n2", "client of n2"])
@pytest.mark.parametrize("handler", [hang, None])
@virtual
async def test_a_hung_member_delays_a_publisher_once_and_no_other_subject(sender, handler):
    limits = {"events": EventSettings(queue_max=256), "delivery": DeliverySettings(unhandled_max=256)}
    async with Cluster(2, **limits) as cluster:
        client, publisher, clock = cluster.client("n1"), publisher_of(cluster, sender), asyncio.get_running_loop().time
        await client.subscribe("jobs", handler, queue="workers")
        news = await client.subscribe("news")

        async def burst() -> None:
            for number in range(2 * BURST):
                await publisher.publish("jobs", number)
            await publisher.flush()

        began, publishing = clock(), asyncio.create_task(burst())
        await cluster.advance(3)
        await cluster["n2"].publish("news", 1)
        assert await news.next(0.5) is not None
        assert not publishing.done()
        await publishing
        assert clock() - began < 40
        assert max(it.pending for it in cluster["n1"]._events.subscriptions()) <= 512


@pytest.mark.parametrize("home", ["n1", "n2"])
@pytest.mark.parametrize("handler", [hang, None])
@virtual
async def test_other_members_get_the_share_of_a_hung_member(home, handler):
    async with Cluster(3, events=EventSettings(queue_max=256)) as cluster:
        seen, clock = [], asyncio.get_running_loop().time
        await cluster.client("n1").subscribe("jobs", handler, queue="workers")
        await cluster.client(home).subscribe("jobs", recorder(seen, 0), queue="workers")
        began = clock()
        for number in range(BURST):
            await cluster["n3"].publish("jobs", number)
        assert clock() - began < 5
        await cluster.advance(45)
        seen.clear()
        for number in range(100):
            await cluster["n3"].publish("jobs", number)
        await cluster.advance(1)
        assert seen == list(range(100))


@pytest.mark.long(keep_one_in=2)
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("sender", ["node", "client"])
def test_a_slow_blocking_member_gets_a_whole_burst(agreeing, sender):
    seen = []

    def handle(number: int) -> None:
        time.sleep(0.001)
        seen.append(number)

    with fdn.sync.Client(agreeing.endpoint) as client, fdn.sync.Client(agreeing.endpoint) as other:
        events = client.subscribe("jobs", handle, queue="workers")
        publisher = agreeing if sender == "node" else other
        for number in range(BURST):
            publisher.publish("jobs", number)
        publisher.flush(60)
        while len(seen) < BURST and not events.dropped:
            time.sleep(0.05)
    assert seen == list(range(BURST))
