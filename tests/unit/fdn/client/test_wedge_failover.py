"""A client leaves a node that reports itself as wedged."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.test_stalls import unwedge, wedge, who

WEDGED_S = 17  # a little more than `data.stall_max_s`


@virtual
async def test_a_caller_moves_and_its_open_call_finishes_at_the_former_node():
    async with Cluster(2, app=who()) as cluster, cluster.client(0) as client:
        finish = asyncio.Event()
        cluster[0].serve("slow", finish.wait)
        slow = asyncio.ensure_future(client.call("slow", timeout=300))
        wedge(cluster[0])
        await asyncio.sleep(WEDGED_S)
        assert (client.connections, await client.call("who")) == (2, "n2")
        await asyncio.sleep(60)
        finish.set()
        assert await slow


@virtual
async def test_a_new_client_leaves_a_wedged_seed_only_when_it_needs_more_than_that_node():
    async with Cluster(2, app=who()) as cluster:
        wedge(cluster[0])
        await asyncio.sleep(WEDGED_S)
        client = cluster.client(0)
        await client.members()
        await asyncio.sleep(5)
        assert client.connections == 1
        await client.call("who")
        await until(lambda: client.connections == 2, "the client has moved", 5)


@virtual
async def test_subscriptions_and_services_wait_for_a_recovery_and_then_move():
    async with Cluster(2) as cluster, cluster.client(0) as client:
        events, gaps = [], []
        await client.subscribe("news", lambda event: events.append(event.payload), on_gap=lambda: gaps.append("gap"))
        await client.serve("page", lambda: "hello")
        wedge(cluster[0])
        await asyncio.sleep(25)
        unwedge(cluster[0])
        await asyncio.sleep(20)
        assert (client.connections, gaps) == (1, [])
        wedge(cluster[0])
        await asyncio.sleep(2 * WEDGED_S)
        assert await cluster[1].call("page") == "hello"
        await cluster[1].publish("news", 1)
        await asyncio.sleep(1)
        assert events == [1]
        assert gaps


@virtual
async def test_a_publisher_stays_until_its_open_call_has_ended():
    async with Cluster(2) as cluster, cluster.client(0) as client:
        cluster[0].serve("slow", asyncio.Event().wait)
        await client.publish("news", 1)
        wedge(cluster[0])
        with pytest.raises(fdn.DeadlineExceeded):
            await client.call("slow", timeout=60)
        await until(lambda: client.connections == 2, "the client has moved", 5)


@pytest.mark.parametrize(("count", "reconnect"), [(1, True), (2, False)])
@virtual
async def test_a_client_stays_without_another_member_or_without_reconnection(count, reconnect):
    async with Cluster(count, app=who()) as cluster, cluster.client(0, reconnect=reconnect) as client:
        await client.call("who")
        wedge(cluster[0])
        await asyncio.sleep(60)
        assert client.connections == 1
