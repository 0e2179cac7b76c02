"""A key's at-least-once events keep their order when a node's subscription drains, or a successor comes late."""

import asyncio
import contextlib

import pytest

from fdn.settings import DeliverySettings
from fdn.testing import Cluster, virtual

KEYS = 4
EVENTS = 120
BACKLOG = 24


async def publish(publisher, numbers, pause_s=0.01):
    for number in numbers:
        await publisher.publish("orders", number, key=f"customer-{number % KEYS}", delivery="at_least_once")
        await asyncio.sleep(pause_s)


def recorder(finished):
    def handle(order: int):
        finished.append(order)

    return handle


def by_key(numbers):
    return [[it for it in numbers if it % KEYS == key] for key in range(KEYS)]


@pytest.mark.parametrize(
    ("end", "publisher", "successor"),
    [(end, *nodes) for end in ("drain", "close") for nodes in [(0, 0), (1, 0), (0, 1), (1, 1), (1, 2)]]
    + [("node.drain", 0, 1), ("node.drain", 1, 1), ("node.drain", 1, 2), ("node.stop", 1, 2)],
)
@virtual
async def test_a_key_runs_in_order_when_a_member_on_a_node_leaves(end, publisher, successor):
    finished = []

    async def slow(order: int):
        await asyncio.sleep(0.05)
        finished.append(order)

    async with Cluster(3) as cluster:
        old = await cluster[0].subscribe("orders", slow, queue="billing")
        await publish(cluster[publisher], range(BACKLOG))
        await cluster[successor].subscribe("orders", recorder(finished), queue="billing")
        leave = getattr(cluster[0] if "." in end else old, end.removeprefix("node."))
        await asyncio.gather(leave(), publish(cluster[publisher], range(BACKLOG, EVENTS)))
        await asyncio.sleep(10)
    assert by_key(finished) == by_key(range(EVENTS))


@pytest.mark.parametrize("settings", [{}, {"unhandled_max": 40}])
@pytest.mark.parametrize("publisher", [0, 1])
@virtual
async def test_a_node_drains_in_order_while_its_keys_stay_busy(publisher, settings):
    finished = []
    events = 200 if settings else 2000  # at the limit, the draining node takes all events

    async def slow(order: int):
        await asyncio.sleep(0.03)
        finished.append(order)

    async with Cluster(1, delivery=DeliverySettings(**settings)) as cluster:
        await cluster.start(delivery=DeliverySettings())
        await cluster.start(delivery=DeliverySettings())
        await cluster[0].subscribe("orders", slow, queue="billing")
        await publish(cluster[publisher], range(BACKLOG))
        await cluster[2].subscribe("orders", recorder(finished), queue="billing")
        report, _ = await asyncio.gather(cluster[0].drain(), publish(cluster[publisher], range(BACKLOG, events)))
        await asyncio.sleep(10)
    assert report
    assert by_key(finished) == by_key(range(events))


@virtual
async def test_a_draining_node_runs_no_event_that_was_under_way_when_its_key_moved():
    finished = []

    async def slow(order: int):
        await asyncio.sleep(0.01)
        finished.append(order)

    async with Cluster(3) as cluster:
        cluster.network.latency_s = lambda *_: 0.02
        await cluster[0].subscribe("orders", slow, queue="billing")
        publishing = asyncio.create_task(publish(cluster[1], range(600), 0.005))
        await asyncio.sleep(0.3)
        await cluster[2].subscribe("orders", recorder(finished), queue="billing")
        await asyncio.gather(cluster[0].drain(), publishing)
        await asyncio.sleep(10)
    assert by_key(finished) == by_key(range(600))


@pytest.mark.parametrize("limit", [{"member_wait_s": 2}, {"unhandled_max": 8}])
@virtual
async def test_a_drained_iterator_holds_a_key_only_up_to_a_limit(limit, caplog):
    handled = []
    async with Cluster(1, delivery=DeliverySettings(**limit)) as cluster:
        unread = await cluster[0].subscribe("orders", queue="billing")
        await publish(cluster[0], [0])
        await cluster[0].subscribe("orders", recorder(handled), queue="billing")
        await unread.drain()
        await publish(cluster[0], range(KEYS, EVENTS, KEYS))
        await asyncio.sleep(3)
        assert handled == list(range(KEYS, EVENTS, KEYS))
    assert "overtake" in caplog.text


@pytest.mark.parametrize("publisher", [0, 1])
@virtual
async def test_no_event_overtakes_a_retry_that_a_drain_returns(publisher):
    finished = []

    async def failing(order: int):
        await asyncio.sleep(1)
        raise ValueError

    async with Cluster(2) as cluster:
        old = await cluster[0].subscribe("orders", failing, queue="billing", retries=3)
        await publish(cluster[publisher], [0])
        await cluster[0].subscribe("orders", recorder(finished), queue="billing")
        await asyncio.gather(old.drain(), publish(cluster[publisher], range(KEYS, EVENTS, KEYS), 0.05))
        await asyncio.sleep(10)
    assert finished == list(range(0, EVENTS, KEYS))


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("gap_s", [0, 0.002, 0.2])
@pytest.mark.parametrize(("publisher", "successor"), [(0, 0), (1, 0), (0, 1), (1, 1), (1, 2)])
@pytest.mark.parametrize("kind", ["node", "client"])
@virtual
async def test_a_late_successor_gets_the_returned_events_first(kind, publisher, successor, gap_s):
    finished = []
    async with Cluster(3) as cluster, contextlib.AsyncExitStack() as stack:
        old, new = [
            cluster[it] if kind == "node" else await stack.enter_async_context(cluster.client(it))
            for it in (0, successor)
        ]
        unread = await old.subscribe("orders", queue="billing")
        await publish(cluster[publisher], range(BACKLOG))
        publishing = asyncio.create_task(publish(cluster[publisher], range(BACKLOG, 700), 0.0005))
        await asyncio.sleep(0.01)
        await unread.close()
        await asyncio.sleep(gap_s)
        await new.subscribe("orders", recorder(finished), queue="billing")
        await publishing
        await asyncio.sleep(10)
    first_runs = list(dict.fromkeys(finished))
    assert by_key(first_runs) == by_key(sorted(first_runs))
    assert sorted(first_runs) == list(range(700))


@pytest.mark.parametrize("delivery", ["at_least_once", "effectively_once"])
@pytest.mark.parametrize("publisher", [0, 1])
@virtual
async def test_an_event_that_is_under_way_follows_the_returned_events(publisher, delivery):
    finished = []
    async with Cluster(2) as cluster:

        async def send(numbers):
            for number in numbers:
                await cluster[publisher].publish("orders", number, key="ada", delivery=delivery)

        unread = await cluster[0].subscribe("orders", queue="billing", queue_max=4 if publisher == 0 else None)
        await send(range(4))
        await cluster[publisher].flush()
        # The new events are on the wire, or their publisher waits for the full queue.
        sending = asyncio.create_task(send(range(4, 8)))
        await asyncio.sleep(0)
        await unread.close()
        await cluster[0].subscribe("orders", recorder(finished), queue="billing")
        await sending
        await asyncio.sleep(10)
    assert finished == list(range(8))


@virtual
async def test_a_confirmation_waits_until_an_event_behind_returned_events_is_accepted():
    finished = []
    async with Cluster(2) as cluster:
        unread = await cluster[0].subscribe("orders", queue="billing")
        await publish(cluster[0], [0])
        await unread.close()
        subscribing = asyncio.create_task(cluster[0].subscribe("orders", recorder(finished), queue="billing"))
        confirming = cluster[0].publish("orders", KEYS, key="customer-0", delivery="at_least_once", confirm=True)
        assert await asyncio.create_task(confirming) == 1
        assert finished == [0, KEYS]
        assert await cluster[0].flush() == 0
        await subscribing


@pytest.mark.parametrize("publisher", [0, 1])
@virtual
async def test_a_running_handler_keeps_its_key_beyond_the_time_of_a_drain(publisher):
    finished = []

    async def slow(order: int):
        await asyncio.sleep(0 if order else 5)
        finished.append(order)

    async with Cluster(2, drain_timeout_s=1) as cluster:
        await cluster[0].subscribe("orders", slow, queue="billing")
        await publish(cluster[publisher], range(BACKLOG))
        await cluster[1].subscribe("orders", recorder(finished), queue="billing")
        assert not await cluster[0].drain()
        await publish(cluster[publisher], range(BACKLOG, 2 * BACKLOG))
        assert {it % KEYS for it in finished} == {1, 2, 3}
        await asyncio.sleep(10)
        assert by_key(finished) == by_key(range(2 * BACKLOG))
