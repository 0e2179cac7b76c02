"""A client's subscriptions to one pattern share one at the node, and each has its own queue."""

import asyncio
import gc

import pytest

import fdn
from fdn.settings import DataSettings, EventSettings
from fdn.testing import Cluster, virtual


def at_node(node):
    return len(node._events.subscriptions())


async def unread(subscription):
    events = []
    while (event := await subscription.next(1)) is not None:
        event.mark_handled()
        events.append(event)
    return events


async def payloads(subscription):
    return [event.payload for event in await unread(subscription)]


@pytest.mark.long
@virtual
async def test_ten_thousand_subscriptions_share_one_until_the_last_has_closed():
    async with Cluster(1) as cluster, cluster.client() as client:
        before, readers = at_node(cluster[0]), []
        for _ in range(2):
            readers += await asyncio.gather(*(client.subscribe("room") for _ in range(5000)))
        await cluster[0].publish("room", 1)
        assert {(await reader.next(1)).payload for reader in readers} == {1}
        assert at_node(cluster[0]) == before + 1
        for reader in readers[:-1]:
            await reader.close()
        await cluster[0].publish("room", 2)
        assert await payloads(readers[-1]) == [2]
        await readers[-1].close()
        await asyncio.sleep(1)
        assert at_node(cluster[0]) == before


@virtual
async def test_a_reader_gets_only_later_events_and_may_change_them():
    async with Cluster(1) as cluster, cluster.client() as client:
        first = await client.subscribe("room")
        await client.publish("room", "early")
        second = await client.subscribe("room")
        await client.publish("room", {"seen": [1]}, headers={"a": "b"})
        _, event = await unread(first)
        event.payload["seen"].clear()
        event.headers.clear()
        assert [(it.payload, it.headers) for it in await unread(second)] == [({"seen": [1]}, {"a": "b"})]


@virtual
async def test_the_members_of_a_queue_group_do_not_share():
    async with Cluster(1) as cluster, cluster.client() as client:
        plain, *members = [await client.subscribe("room", queue=queue) for queue in ("", "q", "q")]
        await cluster[0].publish("room", 1)
        assert await payloads(plain) == await payloads(members[0]) + await payloads(members[1]) == [1]


@pytest.mark.parametrize(("count", "size"), [(9000, 1), (200, 50_000)])
@virtual
async def test_a_stuck_reader_delays_no_other_and_counts_its_losses(count, size, monkeypatch):
    monkeypatch.setattr("fdn.client.shared_inbox._BYTES_MAX", 3_000_000)
    async with Cluster(1) as cluster, cluster.client() as client:
        got = []
        stuck = await client.subscribe("room")
        await client.subscribe("room", got.append)
        for number in range(count):
            await cluster[0].publish("room", bytes(size))
            await asyncio.sleep(0 if number % 20 else 0.01)
        await asyncio.sleep(1)
        assert len(got) == count
        events = await unread(stuck)
        assert 0 < events[0].missed == stuck.dropped == count - len(events)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("capacity", [131_072, 8192])
@virtual
async def test_at_least_once_events_wait_for_a_slow_reader(capacity, monkeypatch):
    async def publish():
        for number in range(9000):
            await cluster[0].publish("room", number, delivery="at_least_once")

    monkeypatch.setattr("fdn.client.shared_inbox._RELIABLE_MAX", capacity)
    async with Cluster(1) as cluster, cluster.client() as client:
        got = []
        slow = await client.subscribe("room")
        await client.subscribe("room", got.append)
        publishing = asyncio.create_task(publish())
        await asyncio.sleep(3)
        assert (len(got) == 9000) == (capacity > 9000)
        assert await payloads(slow) == [event.payload for event in got] == list(range(9000))
        await publishing


@pytest.mark.parametrize("size", [1, 100_000])
@virtual
async def test_readers_drain_without_a_loss_while_another_goes_on(size):
    def handler_for(got):
        async def handle(event):
            await asyncio.sleep(0.01)
            got.append(event.payload[0])

        return handle

    async with Cluster(2) as cluster, cluster.client(cluster[0]) as client:
        got = [], [], []
        readers = [await client.subscribe("room", handler_for(it)) for it in got]
        for number in range(200):
            await cluster[1].publish("room", [number, bytes(size)])
        await asyncio.gather(readers[0].drain(), readers[1].drain())
        await cluster[1].publish("room", [200])
        await client.drain()
        assert got == (list(range(200)), list(range(200)), list(range(201)))


@virtual
async def test_all_readers_move_without_a_gap_and_learn_of_a_crash():
    async with Cluster(3) as cluster, fdn.Client(cluster[0].endpoint, cluster[1].endpoint) as client:
        gaps, nodes = [], list(cluster)
        readers = [await client.subscribe("room", on_gap=lambda it=it: gaps.append(it)) for it in range(2)]
        stopping = asyncio.create_task(nodes[0].stop())
        for number in range(300):
            await nodes[2].publish("room", number)
            await asyncio.sleep(0.002)
        await stopping
        assert [await payloads(it) for it in readers] == [list(range(300))] * 2
        assert not gaps
        cluster.kill(client.node_name)
        await asyncio.sleep(30)
        await client.publish("room")
        assert [(await it.next(5)).missed for it in readers] == [-1, -1]
        assert set(gaps) == {0, 1}


@virtual
async def test_a_burst_waits_for_a_busy_reader_beside_a_stuck_one(monkeypatch):
    async def handle(event):
        got.append(event.payload)
        if not len(got) % 100:
            await asyncio.sleep(0.002)

    monkeypatch.setattr("fdn.client.inbox._WAITING_MAX", 1024)
    async with Cluster(1) as cluster, cluster.client() as client:
        got = []
        stuck = await client.subscribe("room")
        await client.subscribe("room", handle)
        for number in range(4000):
            await cluster[0].publish("room", number)
            if not number % 100:
                await asyncio.sleep(0.0005)
        await asyncio.sleep(5)
        assert stuck.dropped
        assert got == list(range(4000))


@virtual
async def test_the_subscription_of_a_cancelled_task_ends_when_it_is_collected():
    async def read():
        async for _ in await client.subscribe("room"):
            pass

    async with Cluster(1) as cluster, cluster.client() as client:
        before = at_node(cluster[0])
        readers = [asyncio.create_task(read()) for _ in range(2)]
        for left in (1, 0):
            await asyncio.sleep(1)
            readers.pop().cancel()
            await asyncio.sleep(1)
            gc.collect()
            await asyncio.sleep(1)
            assert at_node(cluster[0]) == before + left


@virtual
async def test_a_reader_that_reads_nothing_is_named_and_stops_no_other(monkeypatch, caplog):
    monkeypatch.setattr("fdn.client.inbox._WAITING_MAX", 400)
    monkeypatch.setattr("fdn.client.shared_inbox._RELIABLE_MAX", 400)
    monkeypatch.setattr("fdn.forwarding.client_window._EVENTS_MAX", 64)
    monkeypatch.setattr("fdn.forwarding.client_subscriptions.CLIENT_RUN_BYTES_MAX", 16)
    async with Cluster(1) as cluster, cluster.client() as client:
        got = []
        stuck = await client.subscribe("room")
        await client.subscribe("room", got.append)
        for number in range(1000):
            await cluster[0].publish("room", number, delivery="at_least_once")
        await asyncio.sleep(15)
        assert len(got) < 400
        await asyncio.sleep(15)
        assert [it.payload for it in got] == list(range(1000))
        assert caplog.text.count("the subscription to room has read none of its") == 1
        events = await unread(stuck)
        assert 0 < events[0].missed == 1000 - len(events)


@pytest.mark.parametrize("others", ["none", "draining", "idle", "closed"])
@pytest.mark.parametrize(("delivery", "size"), [("at_least_once", 1), (None, 100_000)])
@virtual
async def test_an_iterator_drains_a_backlog_beyond_its_window_before_it_reads(others, delivery, size, monkeypatch):
    monkeypatch.setattr("fdn.forwarding.client_window._EVENTS_MAX", 64)
    async with Cluster(1, data=DataSettings(client_window_bytes=2**20)) as cluster, cluster.client() as client:
        reader, *rest = [await client.subscribe("room") for _ in range(1 if others == "none" else 2)]
        if others == "closed":
            await rest[0].close()
        for number in range(120):
            await cluster[0].publish("room", [number, bytes(size)], delivery=delivery)
        await (client if others == "draining" else reader).drain()
        assert [event.payload[0] async for event in reader] == list(range(120))


@pytest.mark.parametrize(("work_s", "is_waited_for"), [(0.04, True), (0.5, False), (1000, False)])
@virtual
async def test_a_burst_of_large_events_waits_briefly_for_a_slow_handler(work_s, is_waited_for, monkeypatch):
    async def handle(event):
        await asyncio.sleep(work_s)
        slow.append(event)

    monkeypatch.setattr("fdn.client.shared_inbox._BYTES_MAX", 2**21)
    settings = {"data": DataSettings(client_window_bytes=2**20), "events": EventSettings(queue_bytes_max=2**18)}
    async with Cluster(1, **settings) as cluster, cluster.client() as client:
        fast, slow, loop = [], [], asyncio.get_running_loop()
        await client.subscribe("frames", fast.append)
        await client.subscribe("frames", handle)
        began_at = loop.time()
        for _ in range(200):
            await cluster[0].publish("frames", bytes(2**16))
            await asyncio.sleep(0.005)
        assert loop.time() - began_at < (3 if work_s > 1 else 30)
        await asyncio.sleep(5)
        assert len(fast) == 200
        assert (len(slow) == 200) == is_waited_for


@pytest.mark.parametrize("lagging", [1, 2])
@virtual
async def test_a_reader_gets_no_event_that_waits_at_the_node_for_lagging_ones(lagging, monkeypatch):
    monkeypatch.setattr("fdn.forwarding.client_window._EVENTS_MAX", 64)
    async with Cluster(1) as cluster, cluster.client() as client:
        before = at_node(cluster[0])
        earlier = [await client.subscribe("room") for _ in range(lagging)]
        for number in range(200):
            await cluster[0].publish("room", number, delivery="at_least_once")
            await asyncio.sleep(0.001)
        later = [await client.subscribe("room") for _ in range(3)]
        await cluster[0].publish("room", 200)
        assert [await payloads(it) for it in later] == [[200]] * 3
        assert await payloads(earlier[0]) == list(range(201))
        assert at_node(cluster[0]) == before + 2
