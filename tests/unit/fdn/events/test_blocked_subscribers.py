"""At-most-once events for a member whose loop is blocked: they wait for its handshake, or `missed` counts them."""

import asyncio

import pytest

import fdn
from fdn.settings import DataSettings, DeliverySettings
from fdn.testing import Cluster, virtual
from tests.doubles.readers import next_handled
from tests.unit.fdn.events.blocked_loop import blocked


async def send(publisher, numbers, pause_s=0.25):
    for number in numbers:
        await publisher.publish(f"news.{number}", number)
        await asyncio.sleep(pause_s)


async def read(subscription):
    events = []
    while (event := await next_handled(subscription, 5)) is not None:
        events.append((event.payload, event.missed))
    return events


@pytest.mark.parametrize("from_client", [False, True])
@virtual
async def test_missed_counts_the_events_that_skip_a_wedged_node(from_client):
    async with Cluster(2, data=DataSettings(stall_max_s=2.0)) as cluster, cluster.client(0) as client:
        publisher = client if from_client else cluster[0]
        inline, on_worker = [], []

        def on_news(number: int, context: fdn.Context) -> None:
            inline.append((number, context.missed))

        async def on_job(number: int, context: fdn.Context) -> None:
            on_worker.append((number, context.missed))

        await cluster[1].subscribe("news.*", on_news)
        await cluster[1].subscribe("news.*", on_job, queue="g")
        iterator, other = await cluster[1].subscribe("news.>"), await cluster[1].subscribe("other")
        async with cluster.client(1) as reader:
            of_client = await reader.subscribe("news.*")
            await send(publisher, [0])
            with blocked(cluster[1]):
                await send(publisher, range(1, 17))
            await send(publisher, range(17, 25))
            assert inline == on_worker == await read(iterator) == await read(of_client)
        assert (iterator.dropped, other.dropped) == (25 - len(inline), 0)
        assert iterator.dropped > 0
        assert [number - missed for number, missed in inline[1:]] == [number + 1 for number, _ in inline[:-1]]


@virtual
async def test_a_group_with_another_member_misses_nothing():
    async with Cluster(2, data=DataSettings(stall_max_s=2.0)) as cluster:
        members = [await node.subscribe("news.*", queue="g") for node in cluster.nodes]
        with blocked(cluster[1]):
            await send(cluster[0], range(20))
        await send(cluster[0], range(20, 40))
        assert sorted(await read(members[0]) + await read(members[1])) == [(number, 0) for number in range(40)]


@pytest.mark.parametrize(("from_client", "queue"), [(False, ""), (False, "g"), (True, "")])
@virtual
async def test_events_wait_for_the_handshake_of_a_blocked_node_and_their_publisher_goes_on(from_client, queue):
    async with Cluster(2) as cluster, cluster.client(0) as client:
        publisher = client if from_client else cluster[0]
        events = await cluster[1].subscribe("news.*", queue=queue)
        with blocked(cluster[1]):
            await send(publisher, range(20))
            await publisher.publish("news.20", 20, delivery="at_least_once")
            await send(publisher, range(21, 40))
        await send(publisher, range(40, 60))
        assert await read(events) == [(number, 0) for number in range(60)]


@virtual
async def test_a_stop_waits_for_the_handshake_and_sends_the_bytes_of_the_time_of_publishing():
    async with Cluster(2) as cluster:
        events, buffer = await cluster[1].subscribe("news"), bytearray(b"a" * 2_000_000)
        with blocked(cluster[1]):
            await cluster[0].publish("news", buffer)
            buffer[0] = 0
            stopping = asyncio.create_task(cluster.stop(0))
            await asyncio.sleep(4)
        await stopping
        assert [bytes(payload[:2]) for payload, _ in await read(events)] == [b"aa"]


@pytest.mark.parametrize(
    "limit", [{"data": DataSettings(credit_messages=16)}, {"delivery": DeliverySettings(member_wait_s=6.0)}]
)
@virtual
async def test_missed_counts_the_events_beyond_a_limit_of_the_backlog(limit, caplog):
    async with Cluster(2, **limit) as cluster:
        subscription = await cluster[1].subscribe("news.*")
        with blocked(cluster[1]):
            await send(cluster[0], range(40))
        await send(cluster[0], range(40, 60))
        events = await read(subscription)
        assert sum(missed for _, missed in events) == 60 - len(events) > 0
        assert "dropped 1 event(s)" in caplog.text


@pytest.mark.parametrize("queue", ["", "g"])
@virtual
async def test_missed_counts_the_events_that_skip_a_frozen_node(queue):
    async with Cluster(3) as cluster:
        subscription = await cluster[1].subscribe("news.*", queue=queue)
        await send(cluster[0], range(4))
        cluster.pause(1)
        await send(cluster[0], range(4, 104))
        cluster.resume(1)
        await send(cluster[0], range(104, 140))
        events = await read(subscription)
        assert [missed for _, missed in events if missed] == [-1]  # the link has broken too
        assert subscription.dropped == 140 - len(events) > 0


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("trouble", "size", "seconds"), [("cut", 3, 12), ("cut", 5, 3), ("crash", 3, 12)])
@virtual
async def test_on_gap_runs_after_a_cut_between_nodes_although_no_further_event_comes(trouble, size, seconds):
    async with Cluster(size) as cluster, cluster.client(1) as client:
        gaps = []
        for name in ("first", "second"):
            await client.subscribe("news.*", lambda _: None, on_gap=lambda name=name: gaps.append(name))
        await send(cluster[0], range(4))
        if trouble == "cut":
            cluster.partition([1, client], [0, *range(2, size)])
        else:
            cluster.kill(2)
        await cluster[0].publish("news.a", 4)
        await asyncio.sleep(seconds)
        assert trouble == "cut" or not gaps
        gaps.clear()  # of the verdict on a silent publisher
        cluster.heal()
        await asyncio.sleep(10)
        assert set(gaps) == ({"first", "second"} if trouble == "cut" else set())
