"""A client whose own host falls silent for a moment keeps its subscriptions, and misses no event."""

import asyncio

import pytest

from fdn.testing import Cluster, until, virtual


async def subscribe(client, **options):
    numbers, gaps = [], []

    async def take(event) -> None:
        numbers.append(event.payload)

    await client.subscribe("jobs", take, on_gap=lambda *_: gaps.append(len(numbers)), **options)
    await asyncio.sleep(2)  # the client learns the other members
    return numbers, gaps


@pytest.mark.parametrize("options", [{}, {"queue": "workers"}], ids=["plain", "group"])
@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_a_client_misses_no_event_of_a_short_cut(count, options):
    async with Cluster(count) as cluster, cluster.client(0) as client:
        numbers, gaps = await subscribe(client, **options)
        for number in range(200):
            if number == 10:
                cluster.partition(client, cluster.nodes)
            if number == 110:
                cluster.heal()
            await cluster[count - 1].publish("jobs", number, delivery="at_least_once")
            await asyncio.sleep(0.1)
        await client.publish("jobs", 200)
        await until(lambda: 200 in numbers)
        assert (client.connections, len(gaps), numbers) == (2, 2, list(range(201)))


@virtual
async def test_a_client_leaves_a_node_that_alone_is_silent_and_reports_the_gap():
    async with Cluster(3) as cluster, cluster.client(0) as client:
        numbers, gaps = await subscribe(client)
        cluster.cut(client, 0)
        await until(lambda: len(gaps) == 2, timeout_s=8)
        await cluster[2].publish("jobs", 1)
        await until(lambda: numbers)
        cluster.heal()
        await asyncio.sleep(2)
        assert client.node_name != "n1"
        assert numbers == [1]


@virtual
async def test_a_client_subscribes_again_if_its_node_has_restarted_during_the_cut():
    async with Cluster(1) as cluster, cluster.client(0) as client:
        numbers, gaps = await subscribe(client)
        cluster.cut(client, 0)
        await asyncio.sleep(7)
        cluster.kill(0)
        await cluster.start(0)
        cluster.heal()
        await until(lambda: len(gaps) == 2, timeout_s=10)
        await cluster[0].publish("jobs", 1)
        await until(lambda: numbers)


@virtual
async def test_a_client_sends_nothing_on_a_dormant_link_that_a_firewall_has_dropped(monkeypatch):
    async with Cluster(1) as cluster, cluster.client(0) as client:
        numbers, _ = await subscribe(cluster.client(0))
        await client.subscribe("other")
        sockets = client._sockets._open
        monkeypatch.setattr(sockets["events"], "send", lambda *_: None)
        monkeypatch.setattr(sockets["events"], "on_frame", lambda *_: None)
        sockets["coordination"].on_listener_closed()
        await until(lambda: client.connections == 2)
        await client.publish("jobs", 1)
        await until(lambda: numbers == [1], timeout_s=5)
