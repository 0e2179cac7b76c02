"""`subscribe(latest=True)` keeps the newest waiting event of each subject, on nodes and on clients."""

import asyncio

import pytest

import fdn
from fdn.client import latest_inbox
from fdn.settings import EventSettings
from fdn.testing import Cluster, virtual
from tests.doubles.readers import next_handled

pytestmark = pytest.mark.timeout(120)
on_node_and_client = pytest.mark.parametrize("is_client", [False, True])


async def unread(subscription):
    """Return the events that have arrived, and those that follow within a second."""
    await asyncio.sleep(1)
    events = []
    while (event := await next_handled(subscription, 1)) is not None:
        events.append(event)
    return events


def payloads(events):
    return [event.payload for event in events]


@on_node_and_client
@virtual
async def test_an_idle_reader_slows_no_publisher_and_gets_the_last_value_of_any_of_them(is_client):
    loop = asyncio.get_running_loop()
    async with Cluster(2) as cluster, cluster.client(cluster[0]) as client, cluster.client(cluster[0]) as sender:
        events = await (client if is_client else cluster[0]).subscribe("a.*", latest=True)
        for publisher in (cluster[0], sender, cluster[1]):
            began = loop.time()
            for n in range(300):
                await publisher.publish(f"a.{n % 3}", [n, bytes(300_000)], latest=f"name {n % 2}" if n > 290 else None)
            await publisher.flush()
            assert loop.time() < began + 1.9  # the shortest wait for a subscriber that takes nothing is longer
            await asyncio.sleep(1)
        got = await unread(events)
        assert [(it.subject, it.payload[0], it.node_name, it.missed) for it in got] == [
            (f"a.{n % 3}", n, "n2", 0) for n in (297, 298, 299)
        ]


@on_node_and_client
@pytest.mark.parametrize("queue", ["", "group"])
@virtual
async def test_an_acknowledged_event_is_neither_replaced_nor_overtaken(is_client, queue):
    async with Cluster(2) as cluster, cluster.client(cluster[0]) as client:
        events = await (client if is_client else cluster[0]).subscribe("a.*", latest=True, queue=queue)
        for n in range(8):
            await cluster[1].publish("a.b", n, delivery="at_least_once" if n in (2, 3) else None)
            await cluster[1].publish("a.c", -n)
            await asyncio.sleep(0.1)
        assert payloads(await unread(events)) == [1, -7, 2, 3, 7]


@pytest.mark.parametrize("publisher", [0, 1])
@virtual
async def test_only_acknowledged_events_fill_the_queue(publisher):
    async def publish_acknowledged():
        for n in range(20):
            await cluster[publisher].publish("a.sure", n, delivery="at_least_once")

    async with Cluster(2) as cluster:
        events = await cluster[0].subscribe("a.*", latest=True, queue_max=4)
        sending = asyncio.create_task(publish_acknowledged())
        await asyncio.sleep(1)
        assert events.full
        for n in range(100):
            await cluster[1 - publisher].publish(f"a.{n % 4}", 100 + n)
        got = payloads(await unread(events))
        await sending
        assert [n for n in got if n < 100] == [*range(20)]
        assert [n for n in got if n >= 100] == [196, 197, 198, 199]
        assert (events.dropped, events.superseded, events.full) == (0, 96, False)


@pytest.mark.parametrize(("size", "queue_max", "kept"), [(1, 10, 10), (6_000_000, None, 3)])
@virtual
async def test_too_many_subjects_cost_the_oldest_events_and_missed_counts_them(size, queue_max, kept, caplog):
    async with Cluster(1) as cluster:
        events = await cluster[0].subscribe("a.*", latest=True, queue_max=queue_max)
        for n in range(30):
            await cluster[0].publish(f"a.{n}", bytes(size))
        await cluster[0].publish(f"a.{30 - kept}", bytes(size))  # it replaces the event that has the count
        got = await unread(events)
        assert [it.subject for it in got] == [f"a.{n}" for n in range(30 - kept, 30)]
        assert got[0].missed == events.dropped == 30 - kept
    assert "the newest events of all subjects exceed queue_max" in caplog.text


@virtual
async def test_a_dropping_policy_marks_its_gaps():
    async with Cluster(1) as cluster:
        events = await cluster[0].subscribe("a.*", latest=True, queue_max=2, policy="drop_oldest")
        for n, subject in enumerate("xyzzy"):
            await cluster[0].publish(f"a.{subject}", n)
        gap, *rest = await unread(events)
        assert (gap, payloads(rest)) == (fdn.Gap(1), [4, 3])


@virtual
async def test_a_client_bounds_the_bytes_of_many_subjects(monkeypatch):
    monkeypatch.setattr(latest_inbox, "_BYTES_MAX", 1_000_000)
    async with Cluster(1) as cluster, cluster.client() as client:
        events = await client.subscribe("a.*", latest=True)
        for n in range(100):
            await cluster[0].publish(f"a.{n}", bytes(100_000))
            await asyncio.sleep(0.01)
        assert events.pending < 15
        assert len(await unread(events)) == 100


@on_node_and_client
@pytest.mark.parametrize("options", [{}, {"concurrency": 4, "ordered_by": lambda _: "one key"}])
@virtual
async def test_a_drain_ends_with_the_newest_value(is_client, options):
    handled = []

    async def handle(given):
        await asyncio.sleep(1)
        handled.append(getattr(given, "payload", given))

    async with Cluster(2) as cluster, cluster.client(cluster[0]) as client:
        subscription = await (client if is_client else cluster[0]).subscribe("a", handle, latest=True, **options)
        for n in range(50):
            await cluster[1].publish("a", n)
            await asyncio.sleep(0.01)
        await subscription.drain()
        assert (handled, subscription.superseded) == ([0, 49], 48)


@virtual
async def test_a_declared_plain_function_gets_the_newest_event_of_a_burst():
    app, handled = fdn.App("plot"), []

    @app.subscribe("a", latest=True)
    def draw(value: int) -> None:
        handled.append(value)

    async with Cluster(1, app=app) as cluster:
        for n in range(50):
            await cluster[0].publish("a", n)
        await asyncio.sleep(1)
    assert handled[-1] == 49
    assert len(handled) <= 2
    with pytest.raises(fdn.ConfigError, match="durable"):
        fdn.App("other").subscribe("a", latest=True, durable="group")


@virtual
async def test_a_client_that_moves_never_goes_back_to_an_older_value():
    handled = []

    async def handle(event):
        handled.append(event.payload[0])
        await asyncio.sleep(0.05)

    async def publish():
        for n in range(300):
            for copy in range(5):
                await cluster[2].publish("a", [5 * n + copy, bytes(100_000)])
            await asyncio.sleep(0.005)

    async with Cluster(3) as cluster, cluster.client(cluster[0]) as client:
        subscription = await client.subscribe("a", handle, latest=True)
        await asyncio.sleep(1)
        publishing = asyncio.create_task(publish())
        await asyncio.sleep(0.2)
        await cluster[0].stop()
        await publishing
        await subscription.drain()
    assert handled == sorted(set(handled))
    assert handled[-1] == 1499


@virtual
async def test_a_client_keeps_the_newest_event_of_more_subjects_than_the_nodes_queue_max(monkeypatch):
    monkeypatch.setattr(latest_inbox, "_BYTES_MAX", 0)
    async with Cluster(1, events=EventSettings(queue_max=20)) as cluster, cluster.client() as client:
        events = await client.subscribe("a.*", latest=True)
        for price in (1, 2):
            for n in range(200):
                await cluster[0].publish(f"a.{n}", [price, bytes(10_000)])
        assert {it.subject: it.payload[0] for it in await unread(events)} == {f"a.{n}": 2 for n in range(200)}


@virtual
async def test_a_client_that_has_moved_still_gets_only_the_newest_value():
    async with Cluster(2) as cluster, cluster.client("n1") as client:
        subscription = await client.subscribe("price", latest=True)
        await cluster.stop("n1")
        for number in range(5):
            await cluster["n2"].publish("price", number)
        assert payloads(await unread(subscription)) == [4]
