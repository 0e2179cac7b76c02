"""What becomes of an iterator's event when its loop, its reader or its subscription ends."""

import asyncio
import contextlib

import pytest

from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import group, ordering


async def publish_keyed(node, count):
    for order in range(count):
        await node.publish("orders.new", order, key="customer")


@pytest.mark.parametrize("marks", [False, True])
@virtual
async def test_the_end_of_a_loop_over_next_warns_of_an_unmarked_event(marks, caplog):
    async with ordering(events=range(2)) as cluster, await cluster[0].subscribe("orders.>", durable="g") as events:
        while (await events.next(5)).payload != 1:
            pass
        if marks:
            events.mark_handled()
    assert ("loop_acknowledges" in caplog.text) != marks


@pytest.mark.parametrize("key", ["customer", None])
@virtual
async def test_an_idle_reader_holds_up_no_key_after_two_readers_have_overlapped(key, caplog):
    async with ordering() as cluster, await cluster[0].subscribe("orders.>", durable="g") as events:
        await asyncio.gather(events.next(1), events.next(1))
        for order in range(2):
            await cluster[0].publish("orders.new", order, key=key)
        await asyncio.create_task(anext(events))
        assert (await asyncio.create_task(events.next(30))).payload == 1
        await cluster.advance(30)
        assert (events.handled, "loop_acknowledges" in caplog.text) == ((1, True) if key else (0, False))
