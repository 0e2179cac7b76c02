"""A client that closes or moves leaves its work to its successor: once, in order, and with an accurate flush."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


@pytest.mark.parametrize("concurrency", [1, 4])
@virtual
async def test_a_close_ends_an_event_handler_before_the_successor_gets_its_event(concurrency):
    steps = []

    async def handle(number: int) -> None:
        steps.append("begun")
        try:
            await asyncio.sleep(12)
            steps.append("handled")
        except asyncio.CancelledError:
            await asyncio.sleep(1)
            steps.append("cancelled")
            raise

    async with Cluster(1) as cluster:
        old = cluster.client()
        await old.subscribe("orders", handle, queue="billing", concurrency=concurrency)
        await cluster[0].publish("orders", 1, key="k", delivery="effectively_once")
        await until(lambda: steps)
        await cluster.client().subscribe("orders", handle, queue="billing")
        await old.close()
        await asyncio.sleep(20)
        assert steps == ["begun", "cancelled", "begun", "handled"]


@virtual
async def test_a_cancelled_close_cancels_the_event_handlers():
    steps = []

    async def handle(number: int) -> None:
        steps.append("begun")
        await asyncio.sleep(5)
        steps.append("handled")

    async with Cluster(1) as cluster:
        client = cluster.client()
        await client.subscribe("orders", handle)
        await cluster[0].publish("orders", 1)
        await until(lambda: steps)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.close(), 1)
        await asyncio.sleep(10)
        assert steps == ["begun"]


@pytest.mark.parametrize("delivery", ["at_least_once", "effectively_once"])
@pytest.mark.parametrize("successor", ["same node", "other node", "own handler"])
@virtual
async def test_a_close_with_a_long_backlog_keeps_the_order_of_a_key(successor, delivery):
    handled = []

    async def handle(number: int) -> None:
        await asyncio.sleep(3)
        handled.append(number)

    async with Cluster(2) as cluster:
        old = cluster.client(0)
        await old.serve("orders", handle, concurrency=1)
        for number in range(7):
            await cluster[1].cast("orders", number, key="k", delivery=delivery)
        await cluster[1].flush()
        new = cluster[0] if successor == "own handler" else cluster.client(int(successor == "other node"))
        await new.serve("orders", handle, concurrency=1)
        await old.close()
        await until(lambda: len(handled) >= 7, timeout_s=30)
        assert handled == list(range(7))


@virtual
async def test_flush_raises_once_after_a_cast_to_an_unready_service():
    async with Cluster(1) as cluster:
        check = fdn.Check(lambda: False, every=1, readiness=True)
        await cluster.client().serve("orders", lambda number: None, checks=[check])
        await asyncio.sleep(2)
        client = cluster.client()
        await client.cast("orders", 1)
        with pytest.raises(fdn.Unreachable, match="takes calls now"):
            await client.flush()
        assert await client.flush() == 0


@pytest.mark.parametrize("node", ["n1", "n2"])
@virtual
async def test_flush_shows_a_cast_to_a_node_that_lacks_the_name(node):
    async with Cluster(2) as cluster:
        client = cluster.client(0)
        await client.cast(f"orders@{node}", 1)
        with pytest.raises(fdn.BadRequest, match="no instance has taken a cast to orders"):
            await client.flush()
        await cluster[0].cast(f"orders@{node}", 2)
        await asyncio.sleep(1)
        assert (await client.flush(), await cluster[0].flush()) == (0, 1)


@virtual
async def test_flush_counts_no_event_that_has_followed_its_subscriber():
    handled = []

    async def handle(number: int) -> None:
        handled.append(number)

    async with Cluster(3) as cluster:
        await cluster.client(0).subscribe("orders", handle)
        client = cluster.client(2)
        await asyncio.sleep(2)
        cluster.kill(0)
        for number in range(5):
            await client.publish("orders", number, delivery="at_least_once")
        await asyncio.sleep(80)
        assert handled == list(range(5))
        assert await client.flush() == 0


@virtual
async def test_the_workers_of_a_cut_off_node_move_to_the_larger_side():
    async with Cluster(3) as cluster:
        workers = {name: cluster.client(0) for name in ("first", "second")}
        for name, worker in workers.items():
            await worker.serve(name, lambda: 1)
        await asyncio.sleep(2)
        cluster.partition({0}, {1, 2})
        await until(lambda: all(it.node_name != "n1" for it in workers.values()), timeout_s=30)
        await asyncio.sleep(1)
        assert [await cluster[2].call(name) for name in workers] == [1, 1]


@virtual
async def test_a_test_cluster_gives_the_name_of_a_closed_client_to_its_successor():
    async with Cluster(1) as cluster:
        old = cluster.client(name="worker")
        await old.connect()
        with pytest.raises(fdn.BadRequest, match="already"):
            cluster.client(name="worker")
        await old.close()
        await cluster.client(name="worker").connect()
