"""A client's backlog through a drain, a pause, and the stop of its node."""

import asyncio

import pytest

import fdn
from fdn.bridge.receivers import full_group
from fdn.settings import CallSettings, DataSettings, DeliverySettings
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.client_workers.test_workers import blocked


def recorder(seen: list, run_s: float = 0.0):
    async def handle(message):
        await asyncio.sleep(run_s)
        seen.append(getattr(message, "payload", message))

    return handle


@pytest.mark.parametrize(("nodes", "queue"), [(2, ""), (2, "workers"), (1, "workers")])
@virtual
async def test_a_backlog_runs_once_through_the_stop_of_the_clients_node(nodes, queue):
    async with Cluster(nodes, data=DataSettings(client_window_bytes=65536)) as cluster:
        seen = []
        await cluster.client("n1").subscribe("fills", recorder(seen, 0.2), queue=queue)
        for number in range(100):
            await cluster[nodes - 1].publish("fills", [number, bytes(4000)], key="one", delivery="at_least_once")
        await cluster.advance(1)
        await cluster.stop("n1")
        await cluster.advance(20)
        assert [number for number, _ in seen] == list(range(100))


@pytest.mark.long
@virtual
async def test_a_drain_finishes_the_flushed_casts_that_wait_at_their_senders_node():
    limits = {
        "data": DataSettings(client_window_bytes=65536, credit_messages=256),
        "calls": CallSettings(client_service_calls_max=8),
    }
    async with Cluster(2, drain_timeout_s=1, **limits) as cluster:
        seen, sender = [], cluster.client("n2")

        async def handle(payload):
            await asyncio.sleep(0.01)
            seen.append(payload[0])

        service = await cluster.client("n1").serve("index", handle, concurrency=1)
        count = 0
        await sender.ping()
        while cluster["n2"]._clients.built.queues.count < 150:
            await sender.cast_many("index", [[count + number, bytes(4000)] for number in range(100)])
            await sender.flush()
            count += 100
        await service.drain()
        assert seen == list(range(count))


@pytest.mark.parametrize("is_observed", [False, True])
@virtual
async def test_casts_that_wait_for_a_clients_window_keep_their_order(is_observed):
    app = fdn.App("index", observers=[fdn.Observer()] if is_observed else [])
    limits = {
        "data": DataSettings(client_window_bytes=65536, credit_messages=256),
        "calls": CallSettings(client_service_calls_max=8),
    }
    async with Cluster(2, app=app, **limits) as cluster:
        seen, sender = [], cluster.client("n2")

        async def handle(payload):
            await asyncio.sleep(0.01)
            seen.append(payload[0])

        await cluster.client("n1").serve("index", handle, concurrency=1)
        await sender.ping()
        for first in range(0, 60, 10):
            await sender.cast_many("index", [[first + number, bytes(4000)] for number in range(10)])
            await sender.flush()
        await cluster.advance(3)
        assert seen == list(range(60))


@virtual
async def test_a_call_that_timed_out_at_a_paused_client_does_not_begin():
    async with Cluster(1) as cluster:
        seen, client = [], cluster.client()
        await client.serve("order", lambda order: seen.append(order))
        with blocked(client):
            late = await asyncio.gather(
                *(cluster[0].call("order", n, timeout=0.5) for n in range(5)), return_exceptions=True
            )
            patient = asyncio.ensure_future(cluster[0].call("order", "patient", timeout=9))
            await cluster.advance(3)
        await patient
        assert {type(it) for it in late} == {fdn.DeadlineExceeded}
        await cluster.advance(0.7)
        await cluster[0].call("order", "in time", timeout=0.1)
        assert seen == ["patient", "in time"]


@virtual
async def test_a_drain_names_the_open_streams_that_it_waits_for(caplog):
    async def feed():
        for _ in range(15):
            yield await asyncio.sleep(1, "tick")

    async with Cluster(1) as cluster:
        client = cluster.client()
        await client.serve("feed", feed)

        async def read():
            return [tick async for tick in cluster[0].stream("feed")]

        reading = asyncio.create_task(read())
        await cluster.advance(1)
        await client.drain()
        assert "the drain of service feed waits for 1 open stream(s)" in caplog.text
        assert await reading == ["tick"] * 15


@pytest.mark.parametrize("node", ["n1", "n2"])
@virtual
async def test_a_frozen_group_member_is_passed_over_until_it_thaws(node):
    async with Cluster(2) as cluster:
        frozen, at_frozen, at_other = cluster.client(node), [], []
        await frozen.subscribe("jobs", recorder(at_frozen), queue="workers")
        await cluster.client("n1").subscribe("jobs", recorder(at_other), queue="workers")

        async def publish(numbers):
            for number in numbers:
                await cluster[0].publish("jobs", number, delivery="at_least_once")
                await cluster.advance(1)

        with blocked(frozen):
            await publish(range(20))
        assert at_other[-7:] == list(range(13, 20))
        await publish(range(20, 26))
        assert sorted(at_frozen + at_other) == list(range(26))
        assert max(at_frozen) > 20


@pytest.mark.parametrize("node", ["n1", "n2"])
@virtual
async def test_events_for_a_group_that_has_just_lost_its_last_member_are_given_up_after_a_wait(node):
    async with Cluster(2) as cluster:
        worker = cluster.client(node)
        await worker.subscribe("orders.*", recorder([]), queue="workers")
        await worker.subscribe("orders.*", recorder([]), queue=full_group("workers"))  # a signal, which awaits no event
        await worker.drain()
        await cluster[0].publish("other", delivery="at_least_once")
        await cluster[0].publish("orders.new", delivery="at_least_once")
        assert await cluster[0].flush() == 0
        await cluster.advance(61)
        await cluster[0].publish("orders.new", delivery="at_least_once")
        await cluster.advance(70)
        assert await cluster[0].flush() == 1


@pytest.mark.parametrize("sender", ["node", "client"])
@virtual
async def test_flush_counts_the_events_that_overflow_the_wait_for_a_groups_next_member(sender):
    async with Cluster(2, delivery=DeliverySettings(unhandled_max=10)) as cluster:
        worker, publisher = cluster.client("n2"), cluster[0] if sender == "node" else cluster.client("n1")
        await worker.subscribe("orders", recorder([]), queue="workers")
        await cluster.settle()
        await worker.drain()
        await cluster.settle()
        for number in range(25):
            await publisher.publish("orders", number, delivery="at_least_once")
        assert await publisher.flush() == 15


@virtual
async def test_a_flush_waits_until_the_node_has_the_casts():
    async with Cluster(1) as cluster:
        sender = cluster.client()
        await cluster.client().serve("index", recorder([]))
        await sender.cast("index", 1)
        await sender.flush()
        assert not sender._core.connection.links["data"].send_queue.unconfirmed
