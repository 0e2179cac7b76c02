import asyncio

import pytest

import fdn
from fdn.services.streams.consumers.event import unpack_events
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ask, group, ordering, refuse


async def puller(node):
    known = {"pattern": "orders.>", "group": "billing"}
    known["id"] = await ask(node, "join", **known)

    async def pull(consumer, number, holding=()):
        answer = await ask(node, "pull", **known, consumer=consumer, number=number, count=2, holding=holding)
        return [(it.sequence, *run) for it, run in zip(unpack_events(answer["events"]), answer["runs"], strict=True)]

    return pull


@virtual
async def test_a_repeated_pull_takes_nothing_more_and_a_lost_reply_costs_no_attempt():
    async with ordering(events=range(6)) as cluster:
        pull = await puller(cluster[0])
        assert await pull("a", 1) == await pull("a", 1) == await pull("a", 2) == [(1, 1), (2, 1)]
        assert await pull("a", 1) == []
        assert await pull("a", 3, [2]) == [(3, 1), (4, 1)]


@virtual
async def test_an_event_that_kills_its_consumers_goes_alone_and_becomes_a_dead_letter():
    async with ordering(events=range(2), consumers={"timeout_s": 1, "crashes_max": 3}) as cluster:
        pull = await puller(cluster[0])
        for name, events in enumerate([[(1, 1), (2, 1)], [(1, 2), (2, 2)], [(1, 3)], [], [(2, 3)]]):
            if not events:  # the leader dies with the consumer
                cluster.kill(0)
                pull = await puller(await cluster.start("n1"))
            await cluster.advance(2)
            assert await pull(str(name), 1) == events
        (letter,) = (await ask(cluster[0], "dead.ls"))["letters"]
        assert (letter["sequence"], letter["error"]) == (1, "3 consumers vanished while they held the event")


@virtual
async def test_pauses_double_and_a_retried_dead_letter_outlives_retention():
    times = []

    def bill(order, context: fdn.Context):
        if order == 7:
            times.append(asyncio.get_running_loop().time())
            if context.attempt < 6:
                refuse(order)

    async with ordering(events=[7], events_max=1) as cluster:
        node = cluster[0]
        await node.subscribe("orders.>", bill, durable="billing", retries=3)
        await cluster.advance(5)
        assert [it - times[0] for it in times] == pytest.approx([0, 0.5, 1.5, 3.5], abs=0.1)
        assert "raise ValueError" in (await ask(node, "dead.show", sequence=1))["traceback"]
        await node.publish("orders.new", 8)
        assert await ask(node, "dead.retry") == 1
        await cluster.advance(1)
        assert await group(node, "handled", "dead", "lag", "expired") == [2, 0, 0, 0]


@virtual
async def test_events_that_retention_takes_from_a_group_are_reported(caplog):
    async with ordering(events_max=2) as cluster:
        pull = await puller(cluster[0])
        for order in range(5):
            await cluster[0].publish("orders.new", order)
        assert await group(cluster[0], "expired", "lag", "problem") == [3, 2, "no consumer runs"]
        assert await pull("a", 1) == [(4, 1), (5, 1)]
        assert "retention removed up to 3" in caplog.text


@virtual
async def test_an_event_that_the_leaders_disk_lacks_for_now_does_not_expire():
    async with ordering(events=[bytes(300_000)]) as cluster:
        node = cluster[0]
        await node.subscribe("orders.>", refuse, durable="billing", retries=0)
        await cluster.advance(3)
        store = node._parts.get("streaming")._disk.store
        store.read = lambda *_: (1, 1, [])
        await ask(node, "dead.retry")
        await cluster.advance(1)
        del store.read
        await cluster.advance(1)
        assert await group(node, "expired", "dead", "redelivered") == [0, 1, 1]


@virtual
async def test_a_durable_subscription_retries_five_times_by_default():
    async with ordering(events=[1]) as cluster:
        await cluster[0].subscribe("orders.>", refuse, durable="billing", backoff=0)
        await cluster.advance(1)
        assert await group(cluster[0], "redelivered", "dead") == [5, 1]
