"""A lone consumer gets its events in the stream's order, although it gives prefetched events back."""

import asyncio
import random

import pytest

from fdn.receiving.delivery import Outcome
from fdn.services.streams.consumers.feed import GroupFeed
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import group, ordering

EVENTS = 120


async def delay_requests(node, rng):
    """Delay the consumer's requests and their replies, so that a pull and a report may pass each other."""
    port = (await node._parts.load("consumers")).port
    send = port.send_request

    async def send_late(*request):
        await asyncio.sleep(rng.uniform(0, 0.05))
        reply = await send(*request)
        await asyncio.sleep(rng.uniform(0, 0.05))
        return reply

    port.send_request = send_late


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("cause", ["a slow handler", "a blocked client"])
@virtual
async def test_a_lone_consumer_keeps_the_order_through_pauses(cause, seed):
    rng, seen = random.Random(seed), []

    async def bill(order: int):
        seen.append(order)
        is_slow = cause == "a slow handler" and order % 10 == 9
        await asyncio.sleep(rng.uniform(0.85, 1.1) if is_slow else 0.01)

    async with ordering() as cluster:
        await delay_requests(cluster[0], rng)
        subscription = await cluster[0].subscribe("orders.>", bill, durable="billing")
        for order in range(EVENTS):
            await cluster[0].publish("orders.new", order)
            if cause == "a blocked client":
                subscription._pause(is_paused=rng.random() < 0.3)
            await asyncio.sleep(rng.choice([0, 0, 0.02, 0.1]))
        subscription._pause(is_paused=False)
        await cluster.advance(20)
        assert seen == list(range(EVENTS))
        assert await group(cluster[0], "lag", "redelivered") == [0, 0]


@virtual
async def test_the_event_of_an_abandoned_read_is_not_overtaken():
    async with ordering(events=range(20)) as cluster:
        events = await cluster[0].subscribe("orders.>", durable="billing")

        async def handle():
            with await anext(events) as event:
                return event.payload

        assert [await handle() for _ in range(5)] == list(range(5))
        await cluster.advance(0.1)
        (await events.acquire())._deliveries[0].settle(Outcome.UNREAD)  # as after Ctrl-C in a blocking read
        assert [await handle() for _ in range(15)] == list(range(5, 20))


@virtual
async def test_the_stale_events_of_a_key_cost_no_rewind(monkeypatch):
    seen, rewinds = [], []
    monkeypatch.setattr(GroupFeed, "rewind", lambda feed: rewinds.append(feed))

    async def bill(key: int, order: int):
        await asyncio.sleep(0.6)
        seen.append(order)

    async with ordering(events=[{"key": 1, "order": it} for it in range(8)]) as cluster:
        await cluster[0].subscribe("orders.>", bill, durable="billing", concurrency=8, ordered_by="key")
        await cluster.advance(10)
        assert (seen, rewinds) == (list(range(8)), [])
