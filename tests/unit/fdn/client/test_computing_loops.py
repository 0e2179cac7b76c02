"""An asyncio client's messages leave although their sender computes between them, and never yields to the loop."""

import asyncio

import pytest

from fdn.testing import Cluster, virtual


@pytest.mark.parametrize(("burst", "step_s", "waiting_max"), [(0, 0.1, 0), (100, 0.1, 0), (0, 0.001, 64)])
@virtual
async def test_events_leave_while_their_publisher_computes(burst, step_s, waiting_max):
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.publish("progress", 0)
        await cluster.advance(1)
        clock, computed_s = client._clock, 0.0
        client._clock = lambda: clock() + computed_s
        for number in range(burst):
            await client.publish("progress", number)
        for number in range(100):
            computed_s += step_s
            await client.publish("progress", number)
        assert sum(len(link.send_queue) for link in client._core.connection.links.values()) <= waiting_max


@pytest.mark.parametrize("verb", ["publish", "cast"])
@virtual
async def test_a_sender_that_computes_lets_the_event_loop_run(verb):
    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("progress", lambda _: None)
        send = getattr(client, verb)
        await send("progress", 0)
        await cluster.advance(1)
        clock, computed_s = client._clock, 0.0
        client._clock = lambda: clock() + computed_s
        other = asyncio.ensure_future(asyncio.sleep(0))
        for number in range(2200):
            computed_s += 0.0003
            await send("progress", number)
        assert other.done()
