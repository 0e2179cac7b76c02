"""What is sent again, and over which connection, between whole nodes on the in-memory twin."""

import asyncio
from unittest import mock

import pytest

from fdn.events.delivery.transmitter import DeliveryTransmitter
from fdn.transports.channel import Channel
from tests.unit.fdn.events.delivery.lossy import Line, payloads, stats
from tests.unit.fdn.harness import World, virtual


@virtual
async def test_a_lost_event_is_sent_again(line: Line):
    async with World() as world:
        first, second = await world.cluster(2)
        subscription = await second.subscribe("a")
        line.lose_every = 3
        for number in range(50):
            assert await first.publish("a", number, delivery="at_least_once") == 1
            await asyncio.sleep(0.05)
        assert await first.flush(timeout=60) == 0
        assert sorted(await payloads(subscription, 50)) == list(range(50))
        assert subscription.pending == 0
        assert (await stats(first)).sender.retransmitted > 0


@virtual
async def test_without_it_that_is_lost(line: Line):
    async with World() as world:
        first, second = await world.cluster(2)
        subscription = await second.subscribe("a")
        line.lose_every = 3
        for number in range(50):
            await first.publish("a", number)
            await asyncio.sleep(0.05)
        assert subscription.pending < 50


@virtual
async def test_a_cut_and_a_new_connection():
    async with World() as world:
        first, second = await world.cluster(2)
        subscription = await second.subscribe("a")
        await first.publish("a", 0, delivery="at_least_once", confirm=True)
        link = first._data.links.link(second.id, Channel.EVENTS)
        assert link.connection is not None
        for number in range(1, 4):
            await first.publish("a", number, delivery="at_least_once")
        link.connection.close()  # what was under way may be lost
        link.hang_up("")
        for number in range(4, 7):
            await first.publish("a", number, delivery="at_least_once")
        assert await first.flush(60) == 0
        assert sorted(await payloads(subscription, 7)) == list(range(7))


@pytest.mark.parametrize(("now", "sends", "timers"), [(11.0, 1, []), (11.5, 0, [12.5])])
def test_a_late_timer_postpones_the_retransmission(now, sends, timers):
    way, timer = ("n2", 0), mock.Mock(when=lambda: 10.0)
    pump = mock.Mock(_timers={way: timer}, _loop=mock.Mock(time=lambda: now), _blocked_s=2.0)
    DeliveryTransmitter._on_timer(pump, way)
    assert pump.send.call_count == sends
    assert [call.args[1] for call in pump._set_timer.call_args_list] == timers
