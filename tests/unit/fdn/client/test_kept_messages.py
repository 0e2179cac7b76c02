"""A client's acknowledged casts and events keep their order, and are not lost, when the client changes its node."""

import asyncio

import msgspec
import pytest

import fdn
from fdn.events.delivery.receiver import DispatchOutcome
from fdn.events.pubsub import Events
from fdn.forwarding.event_gateway import EventGateway
from fdn.testing import Cluster, until, virtual

RECEIVERS = ["service", "subscription", "group"]


async def receive(node, receiver, handled, seconds=0.0):
    async def take(number: int) -> None:
        await asyncio.sleep(seconds)
        handled.append(number)

    if receiver == "service":
        node.serve("orders", take, concurrency=1)
    else:
        await node.subscribe("orders", take, queue="billing" if receiver == "group" else "")


def sender(client, receiver, **options):
    send = client.cast if receiver == "service" else client.publish
    return lambda number, **more: send("orders", number, **{"delivery": "at_least_once", "key": "k"} | options | more)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("delivery", ["at_least_once", "effectively_once"])
@pytest.mark.parametrize("receiver", RECEIVERS)
@pytest.mark.parametrize(("fault", "next_node"), [("cut", "n2"), ("pause", "n3"), ("kill", "n2"), ("stop", "n3")])
@virtual
async def test_a_key_keeps_its_order_and_loses_nothing(delivery, receiver, fault, next_node, monkeypatch):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        await receive(cluster[2], receiver, handled := [])
        send = sender(client, receiver, delivery=delivery)
        await asyncio.sleep(2)
        await send(0)
        await until(lambda: handled)
        monkeypatch.setattr(client._core.connection.addresses, "next_round", lambda: [cluster[next_node].endpoint])
        cluster.cut(0, 2)
        await send(1)
        await send(2)
        match fault:
            case "cut":
                cluster.cut(0, 1)
                cluster.cut(0, client)
            case "pause":
                cluster.pause(0)
            case "kill":
                cluster.kill(0)
            case "stop":
                await cluster.stop(0)
        await until(lambda: client.node_name == next_node, timeout_s=30)
        await send(3)
        assert await client.flush() == 0
        cluster.heal()
        if fault == "pause":
            cluster.resume(0)
        await asyncio.sleep(30)
        assert handled == [0, 1, 2, 3]
        assert not any(kept.links() for kept in client._core.kept.values())


@virtual
async def test_the_fence_drops_a_late_copy_that_no_window_remembers(monkeypatch):
    monkeypatch.setattr("fdn.events.delivery.dedup_windows._GROUPS_MAX", 0)
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        await receive(cluster[2], "subscription", handled := [])
        send = sender(client, "subscription")
        await asyncio.sleep(2)
        cluster.cut(0, 2)
        await send(1)
        cluster.pause(0)
        await until(lambda: client.node_name in ("n2", "n3"), timeout_s=30)
        await send(2)
        await client.flush()
        cluster.heal()
        cluster.resume(0)
        await asyncio.sleep(30)
        assert handled == [1, 2]


@pytest.mark.parametrize("receiver", ["service", "group"])
@pytest.mark.parametrize("fault", ["kill", "stop"])
@virtual
async def test_a_backlog_on_the_former_node_itself_stays_ahead(receiver, fault):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        await receive(cluster[0], receiver, handled := [], 0.2)
        send = sender(client, receiver)
        for number in range(10):
            await send(number)
        await receive(cluster[2], receiver, handled)
        await asyncio.sleep(0.5)
        stopping = asyncio.create_task(cluster.stop(0)) if fault == "stop" else cluster.kill(0)
        await until(lambda: client.node_name in ("n2", "n3"), timeout_s=30)
        await send(10)
        await asyncio.sleep(30)
        assert (handled if stopping else list(dict.fromkeys(handled))) == list(range(11))


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("move", ["stop", "disconnect"])
@virtual
async def test_an_orderly_move_and_a_reconnection_repeat_no_run(key, move):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        handled = []
        for node in range(3):
            await receive(cluster[node], "group", handled, 0.05)
        await asyncio.sleep(2)
        send = sender(client, "group", key=key)
        for number in range(200):
            await send(number)
            if number == 100 and move == "stop":
                stopping = asyncio.create_task(cluster.stop(0))
            await asyncio.sleep(0.01)
        if move == "stop":
            await stopping
        else:
            client._core.connection.addresses.next_round = lambda: [cluster[0].endpoint]
            cluster.disconnect(0, client)
        await asyncio.sleep(30)
        assert (handled if key else sorted(handled)) == list(range(200))


@pytest.mark.parametrize("receiver", RECEIVERS)
@virtual
async def test_confirm_and_flush_wait_for_the_receiver(receiver):
    async with Cluster(2) as cluster, cluster.client(0, timeout=0.1) as client:
        await receive(cluster[1], receiver, handled := [])
        send = sender(client, receiver)
        await asyncio.sleep(2)
        await send(0, delivery=None, confirm=True)
        cluster.slow(0, 1, "100ms")
        await send(1)
        with pytest.raises(fdn.DeadlineExceeded):
            await client.flush()
        with pytest.raises(fdn.DeadlineExceeded):
            await send(2, confirm=True)
        cluster.heal()
        assert await client.flush(20) == 0
        await until(lambda: handled == [0, 1, 2])


@pytest.mark.parametrize("receiver", RECEIVERS)
@virtual
async def test_a_deadline_expires_a_message_and_one_flush_counts_it(receiver):
    async with Cluster(2) as cluster, cluster.client(0) as client:
        await receive(cluster[1], receiver, handled := [])
        send = sender(client, receiver)
        await asyncio.sleep(2)
        await send(0, confirm=True)
        cluster.cut(0, 1)
        with fdn.deadline(0.5):
            await send(1)
        assert [await client.flush(), await client.flush()] == [1, 0]
        cluster.heal()
        await asyncio.sleep(1)
        await send(2, confirm=True)
        await until(lambda: 2 in handled)


@virtual
async def test_a_cast_to_nobody_raises_once_and_names_its_target():
    async with Cluster(1) as cluster, cluster.client() as client:
        for _ in range(3):
            await client.cast("nobody.home")
        with pytest.raises(fdn.NotFound, match=r"nobody\.home"):
            await client.flush()
        assert await client.flush() == 0
        with pytest.raises(fdn.NotFound, match=r"nobody\.home"):
            await client.cast("nobody.home", delivery="at_least_once")
        assert await client.flush() == 0


@pytest.mark.parametrize("delivery", [None, "at_least_once"])
@virtual
async def test_a_publisher_leaves_a_node_that_is_cut_off(delivery):
    async with Cluster(3) as cluster, cluster.client(0) as client:
        await receive(cluster[2], "subscription", handled := [])
        send = sender(client, "subscription", delivery=delivery)
        await asyncio.sleep(2)
        await send(0)
        await until(lambda: handled)
        cluster.cut(0, 1)
        cluster.cut(0, 2)
        await asyncio.sleep(20)
        await send(1)
        await until(lambda: handled == [0, 1])
        assert client.node_name != "n1"


@virtual
async def test_an_acknowledged_cast_reaches_the_named_client():
    async with Cluster(2) as cluster, cluster.client(0) as client:
        handled = []
        async with cluster.client(1, name="a") as a, cluster.client(1, name="b") as b:
            await a.serve("orders", lambda number: handled.append("a"))
            await b.serve("orders", lambda number: handled.append("b"))
            await asyncio.sleep(2)
            for number in range(4):
                await client.cast(f"orders@{b.id}", number, confirm=True)
            await until(lambda: len(handled) == 4)
        assert handled == ["b"] * 4


@pytest.mark.parametrize("receiver", ["service", "group"])
@virtual
async def test_a_message_outlives_the_restart_of_the_clients_node_and_is_stored_once(receiver):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        await cluster[1].streams.create("orders", subjects=["orders"])
        await receive(cluster[2], receiver, handled := [])
        await asyncio.sleep(2)
        cluster.cut(0, 2)
        await sender(client, receiver)(1)
        cluster.kill(0)
        cluster.heal()
        await cluster.start(0)
        await until(lambda: handled == [1], timeout_s=60)
        stored = [event.payload async for event in cluster[1].replay("orders")]
        assert stored == ([] if receiver == "service" else [1])


@pytest.mark.parametrize("fault", ["kill", "pause"])
@virtual
async def test_an_event_for_a_client_of_the_same_node_outlives_that_node(fault):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client, cluster.client(0) as subscriber:
        handled = []
        await subscriber.subscribe("orders", lambda event: handled.append(event.payload))
        await asyncio.sleep(2)
        cluster.cut(0, subscriber)
        await sender(client, "subscription")(1)
        await asyncio.sleep(0.5)
        getattr(cluster, fault)(0)
        await until(lambda: {client.node_name, subscriber.node_name} <= {"n2", "n3"}, timeout_s=30)
        await sender(client, "subscription")(2)
        await until(lambda: 2 in handled, timeout_s=30)
        assert handled == [1, 2]
        if fault == "pause":
            cluster.resume(0)


@pytest.mark.parametrize("receiver", ["subscription", "group"])
@virtual
async def test_a_repeated_event_does_not_follow_a_newer_one_at_a_later_subscriber(receiver):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        await receive(cluster[0], "subscription", [], 1000)  # so the client keeps its events
        await sender(client, "subscription")(2)
        events = []

        async def take(number: int, context: fdn.Context) -> None:
            events.append((number, context.redelivered))

        await cluster[2].subscribe(">", take, queue="billing" if receiver == "group" else "")
        await client.publish("orders.paid", 3, delivery="at_least_once", key="k")
        await until(lambda: events)
        cluster.kill(0)
        await until(lambda: client.node_name in ("n2", "n3"), timeout_s=30)
        await sender(client, "subscription")(4)
        await until(lambda: (4, False) in events, timeout_s=30)
        # A group cannot know whether another member has finished the event.
        assert events == [(3, False), *([(2, True)] if receiver == "group" else []), (4, False)]


@pytest.mark.parametrize("is_late", [True, False])
@virtual
async def test_a_repeated_event_without_a_key_reaches_only_a_subscriber_that_it_was_meant_for(is_late, monkeypatch):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        await receive(cluster[0], "subscription", [], 1000)  # so the client keeps its events
        send, handled = sender(client, "subscription", key=None), []
        if is_late:
            await send(2)
        await receive(cluster[2], "subscription", handled)
        if not is_late:  # the first attempt finds no space, and the next event overtakes it
            take = Events.take

            def take_unless_first(events, event, *rest):
                is_first = msgspec.msgpack.decode(event.body) == 2 and cluster.is_up(0)
                return DispatchOutcome.FULL if is_first else take(events, event, *rest)

            monkeypatch.setattr(Events, "take", take_unless_first)
            await send(2)
        await send(3)
        await until(lambda: handled)
        cluster.kill(0)
        await until(lambda: client.node_name in ("n2", "n3"), timeout_s=30)
        await send(4)
        await until(lambda: 4 in handled, timeout_s=30)
        assert sorted(handled) == ([3, 4] if is_late else [2, 3, 4])


@pytest.mark.parametrize("delivery", ["at_least_once", "effectively_once"])
@virtual
async def test_a_subscribing_client_drops_an_event_that_its_publisher_repeats(delivery):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client, cluster.client(0) as subscriber:
        handled = []
        await receive(cluster[0], "subscription", [], 1000)  # so the client keeps its events
        await subscriber.subscribe("orders", lambda event: handled.append(event.payload))
        await asyncio.sleep(2)
        send = sender(client, "subscription", delivery=delivery)
        await send(1)
        await until(lambda: handled)
        cluster.kill(0)
        await until(lambda: {client.node_name, subscriber.node_name} <= {"n2", "n3"}, timeout_s=30)
        await send(2)
        await until(lambda: 2 in handled, timeout_s=30)
        assert handled == [1, 2]


@pytest.mark.parametrize(("receiver", "target"), [("service", "orders"), ("service", "orders@n1"), ("group", "orders")])
@virtual
async def test_a_repeated_message_waits_for_a_receiver_that_has_ended_with_the_node(receiver, target):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        await receive(cluster[0], receiver, handled := [], 1000)
        await asyncio.sleep(2)
        send = client.cast if receiver == "service" else client.publish
        for number in 1, 2:
            await send(target, number, delivery="at_least_once", key="k")
        cluster.kill(0)
        await asyncio.sleep(3)
        client._core.connection.addresses.next_round = lambda: [cluster[1].endpoint]
        cluster.disconnect(client.node_name, client)
        await asyncio.sleep(10)
        await receive(await cluster.start(0), receiver, handled)
        await until(lambda: handled, timeout_s=30)
        await send(target, 3, delivery="at_least_once", key="k")
        await asyncio.sleep(10)
        assert list(dict.fromkeys(handled)) == [1, 2, 3]
        assert await client.flush() == 0


@virtual
async def test_a_repeated_cast_waits_for_its_named_client():
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        handled = []

        async def serve(name, node, seconds=0.0):
            async def take(number: int) -> None:
                await asyncio.sleep(seconds)
                handled.append((name, number))

            await cluster.client(node, name=name, reconnect=False).serve("orders", take)

        await serve("printer", 0, 30)
        for number in range(4):
            await client.cast("orders@printer", number, delivery="at_least_once", key=str(number))
        await serve("other", 2)
        for node in 1, 2:
            cluster.cut(node, client)  # until they have forgotten the first printer
        cluster.kill(0)
        await asyncio.sleep(3)
        cluster.heal()
        await until(lambda: client.node_name in ("n2", "n3"), timeout_s=30)
        await asyncio.sleep(3)
        cluster._machines.pop("printer")
        await serve("printer", 2)
        await asyncio.sleep(10)
        assert sorted(handled) == [("printer", number) for number in range(4)]


@virtual
async def test_a_repeated_event_does_not_follow_a_newer_one_at_a_later_client():
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client, cluster.client(0) as subscriber:
        handled = []
        await receive(cluster[0], "subscription", [], 1000)  # so the client keeps its events
        await asyncio.sleep(2)
        send = sender(client, "subscription")
        await send(1)
        await subscriber.subscribe("orders", lambda event: handled.append(event.payload))
        await send(2)
        await until(lambda: handled)
        cluster.kill(0)
        await until(lambda: {client.node_name, subscriber.node_name} <= {"n2", "n3"}, timeout_s=30)
        await send(3)
        await until(lambda: 3 in handled, timeout_s=30)
        assert handled == [2, 3]


@virtual
async def test_a_repeated_event_that_another_task_has_overtaken_is_not_dropped(monkeypatch):
    async with Cluster(3) as cluster, cluster.client(0, timeout=60) as client:
        handled = []

        async def take(number: int) -> None:
            handled.append(number)

        await cluster[2].subscribe("orders.*", take)
        await asyncio.sleep(2)
        # The flow of the first subject stays full until the second event has arrived.
        acked, has_arrived = cluster[0]._acked_delivery, asyncio.Event()
        build = acked._build_message

        async def build_late(kind, to, *rest):
            if to == "orders.created":
                await has_arrived.wait()
            return await build(kind, to, *rest)

        monkeypatch.setattr(acked, "_build_message", build_late)
        monkeypatch.setattr(EventGateway, "_must_wait", lambda _, session, to: to == "orders.created")
        first = asyncio.create_task(client.publish("orders.created", 1, delivery="at_least_once", key="k"))
        await asyncio.sleep(0.1)
        await client.publish("orders.paid", 2, delivery="at_least_once", key="k")
        await until(lambda: handled)
        cluster.cut(0, 2)
        has_arrived.set()
        await first
        cluster.kill(0)
        await asyncio.sleep(10)
        assert handled == [2, 1]
