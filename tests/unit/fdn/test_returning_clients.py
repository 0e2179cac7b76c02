"""A client that has lost its connection gets each event once, or a log line names the loss."""

import asyncio

import pytest

import fdn
from fdn.forwarding.unconfirmed_events import LostSubscriptions, SentEvents, UnconfirmedEvents
from fdn.testing import Cluster, until, virtual
from fdn.transports.wire.envelope import Envelope, Kind


def break_connection(client):
    """Lose everything that is in flight, as an address change does. Return a function that lets the client notice."""
    sockets = list(client._sockets._open.values())
    for socket in sockets:
        socket.send = socket.on_frame = lambda *_: None

    def notice():
        for socket in sockets:
            socket.on_listener_closed()

    return notice


@pytest.mark.parametrize(("delivery", "runs"), [("effectively_once", [1, 2]), ("at_least_once", [1, 1, 2])])
@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("count", [1, 2])
@virtual
async def test_an_effectively_once_event_runs_once_although_its_report_was_lost(count, concurrency, delivery, runs):
    begun, may_end = [], asyncio.Event()

    async def dispense(event):
        begun.append(event.payload)
        await may_end.wait()

    async with Cluster(count) as cluster, cluster.client(0) as client:
        await client.subscribe("doses", dispense, queue="pumps", concurrency=concurrency)
        await cluster[count - 1].publish("doses", 1, delivery=delivery)
        await until(lambda: begun)
        break_connection(client)()
        await asyncio.sleep(10)
        may_end.set()
        await cluster[count - 1].publish("doses", 2, delivery=delivery)
        await asyncio.sleep(10)
        assert begun == runs
        await client.close()
        await cluster[0].subscribe("doses", dispense, queue="pumps")
        await asyncio.sleep(10)
        assert begun == runs


async def publish(node, numbers):
    for number in numbers:
        assert await node.publish("commands", number, delivery="at_least_once", confirm=True)


@pytest.mark.parametrize("readers", [1, 2])
@pytest.mark.parametrize("cut_s", [0, 30])
@virtual
async def test_a_client_that_returns_to_its_node_gets_each_event_of_the_lost_connection_once(cut_s, readers, caplog):
    events = []
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.subscribe("commands", events.append)
        for first in (0, 20):
            await publish(cluster[0], range(first, first + 5))
            await asyncio.sleep(0.1)
            for _ in range(readers - 1):
                await client.subscribe("commands", lambda _: None)
            notice = break_connection(client)
            await publish(cluster[0], range(first + 5, first + 19))
            cluster.cut(client, 0)
            notice()
            await asyncio.sleep(cut_s)
            cluster.heal()
            await asyncio.sleep(15)
            await publish(cluster[0], [first + 19])
        await asyncio.sleep(90)
        assert [event.payload for event in events] == list(range(40))
        assert events[19].missed == -1  # events without a subscriber may be missing just before it
    assert "may be lost" not in caplog.text


@pytest.mark.parametrize("count", [1, 2], ids=["stays away", "moves"])
@virtual
async def test_the_events_of_a_lost_connection_follow_the_client_or_are_named(count, caplog):
    events = []
    async with Cluster(count) as cluster, cluster.client(0) as client:
        await client.subscribe("commands", events.append)
        await publish(cluster[-1], range(5))
        await asyncio.sleep(10)
        notice = break_connection(client)
        await publish(cluster[-1], range(15))
        await asyncio.sleep(0.1)
        notice()
        await asyncio.sleep(0)
        cluster.cut(client, 0)
        await asyncio.sleep(120)
        assert len(events) == (5 if count == 1 else 20)
        assert ("gave up 15 event(s) for clients" in caplog.text) is (count == 1)


@pytest.mark.parametrize("first", ["node", "client"])
@virtual
async def test_an_orderly_end_names_no_loss(first, caplog):
    events = []
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.subscribe("commands", events.append)
        await client.serve("motor", events.append)
        await publish(cluster[0], [1])
        await cluster[0].cast("motor", 1)
        await until(lambda: len(events) == 2)
        await (cluster.stop(0) if first == "node" else client.close())
        await asyncio.sleep(90)
    assert "may be lost" not in caplog.text


@virtual
async def test_a_node_names_the_casts_for_a_client_that_was_switched_off(caplog):
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.serve("motor", abs)
        await cluster[0].cast("motor", 1)
        await asyncio.sleep(10)
        await cluster[0].call("motor", 1)
        notice = break_connection(client)
        for number in range(7):
            await cluster[0].cast("motor", number)
        await until(lambda: "its host is unreachable" in caplog.text, timeout_s=60)
        notice()
        await until(lambda: "7 cast(s) for 'motor' may be lost" in caplog.text, timeout_s=60)


def refuse(*_, **__):
    raise fdn.Overloaded("this node is full")


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("readers", [1, 2])
@pytest.mark.parametrize("remedy", ["space", "restart"])
@virtual
async def test_a_subscription_that_the_next_node_has_no_space_for_tries_again(remedy, readers, caplog, monkeypatch):
    async with Cluster(2) as cluster, cluster.client(1, 0) as client:
        subscriptions = [await client.subscribe("commands") for _ in range(readers)]
        await asyncio.sleep(2)
        monkeypatch.setattr("fdn.registry.announcer.OFFERS_BYTES_MAX", 1)
        monkeypatch.setattr("fdn.registry.announcer.LARGE_OFFERS_BYTES_MAX", 1)
        await cluster.stop(1)
        await until(lambda: "members accept" in caplog.text)
        await asyncio.sleep(20)
        assert client.connections <= 3
        monkeypatch.undo()
        if remedy == "restart":
            monkeypatch.setattr(cluster[0]._kernel.events, "add", refuse)
            await cluster.start(1)
        await asyncio.sleep(90)
        await cluster[0].publish("commands", 1)
        for subscription in subscriptions:
            event = await subscription.next(timeout=1)
            assert (event.payload, event.missed) == (1, -1)


@virtual
async def test_a_refused_subscription_drains_at_once(monkeypatch):
    async with Cluster(2) as cluster, cluster.client(1, 0) as client:
        subscription = await client.subscribe("commands", print)
        monkeypatch.setattr("fdn.registry.announcer.OFFERS_BYTES_MAX", 1)
        monkeypatch.setattr("fdn.registry.announcer.LARGE_OFFERS_BYTES_MAX", 1)
        await cluster.stop(1)
        await asyncio.sleep(20)
        async with asyncio.timeout(1):
            await subscription.drain()


@virtual
async def test_a_returning_client_gets_no_expired_event(caplog):
    events = []
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.subscribe("commands", events.append)
        notice = break_connection(client)
        with fdn.deadline(1):
            await publish(cluster[0], [1])
        await publish(cluster[0], [2])
        await asyncio.sleep(3)
        notice()
        await until(lambda: events)
        assert events[0].payload == 2
        await until(lambda: "dropped 1 event(s)" in caplog.text)


@virtual
async def test_a_node_names_no_cast_of_a_client_that_cannot_confirm_any(caplog, monkeypatch):
    monkeypatch.setattr("fdn.forwarding.client_window.MARKS", "a feature that the client lacks")
    casts = []
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.serve("motor", casts.append)
        await cluster[0].cast("motor", 1)
        await until(lambda: casts)
        break_connection(client)()
        await asyncio.sleep(90)
    assert "may be lost" not in caplog.text


@virtual
async def test_a_node_gives_up_the_oldest_lost_connections_beyond_its_limit_of_bytes(caplog):
    lost = LostSubscriptions(60, 250, asyncio.get_running_loop())
    sent = SentEvents(Envelope(Kind.EVENT, "frames", 1, 0, None, bytes(100)), 1, 1)
    for epoch in range(5):
        lost.keep(("camera", epoch, 1), "frames", UnconfirmedEvents([sent]))
        if epoch == 2:
            assert lost.resume(("camera", epoch, 1), "frames", 0)
    assert [len(lost.resume(("camera", epoch, 1), "frames", 0)) for epoch in range(5)] == [0, 0, 0, 1, 1]
    assert caplog.text.count("may be lost") == 2
