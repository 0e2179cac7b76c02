"""`concurrency`, `ordered_by`, `drain` and `cast_many` mean on each class what they mean on a node."""

import asyncio
import functools
import queue
import threading
from typing import Any

import msgspec
import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, eventually, virtual

pytestmark = pytest.mark.timeout(120)
on_node_and_client = pytest.mark.parametrize("is_client", [False, True])


def payload_of(given):
    return getattr(given, "payload", given)


@on_node_and_client
@pytest.mark.parametrize(("ordered_by", "most"), [(None, 3), ("key", 2), (lambda it: payload_of(it)["key"], 2)])
@virtual
async def test_a_drain_finishes_concurrent_events_in_the_order_of_their_keys(is_client, ordered_by, most):
    running, counts, done = [], [], []

    async def handle(given):
        running.append(given)
        counts.append(len(running))
        await asyncio.sleep(20 - payload_of(given)["n"])
        running.remove(given)
        done.append(payload_of(given)["n"])

    async with Cluster(1) as cluster, cluster.client() as client:
        face = client if is_client else cluster[0]
        subscription = await face.subscribe("a", handle, concurrency=3, ordered_by=ordered_by)
        for n in range(8):
            await face.publish("a", {"key": n // 4, "n": n})
        await subscription.drain()
        assert (max(counts), sorted(done)) == (most, [*range(8)])
        assert (sorted(done, key=lambda n: n // 4) == [*range(8)]) == bool(ordered_by)
        assert await cluster[0].publish("a") == 0


@on_node_and_client
@pytest.mark.parametrize("concurrency", [1, 2])
@virtual
async def test_a_handler_drains_its_own_subscription(is_client, concurrency):
    done = []

    async def handle(given):
        if payload_of(given) < concurrency:
            await asyncio.sleep(1)
            await asyncio.gather(subscription.drain())
        done.append(payload_of(given))

    async with Cluster(1) as cluster, cluster.client() as client:
        subscription = await (client if is_client else cluster[0]).subscribe("a", handle, concurrency=concurrency)
        for n in range(600):
            await cluster[0].publish("a", n)
        await asyncio.sleep(5)
        assert sorted(done) == [*range(600)]


@virtual
async def test_an_iterator_reads_the_rest_after_a_drain():
    async with Cluster(1) as cluster, cluster.client() as client:
        events = await client.subscribe("a")
        for n in range(5):
            await cluster[0].publish("a", n)
        await events.drain()
        await events.drain()
        assert events.pending == 5
        assert [event.payload async for event in events] == [*range(5)]
        assert await cluster[0].publish("a") == 0


@pytest.mark.parametrize(("end", "again"), [("close", [1, 2]), ("drain", [])])
@virtual
async def test_a_later_event_does_not_acknowledge_a_running_event(end, again):
    async with Cluster(1) as cluster, cluster.client() as client:
        slow = await client.subscribe("a", lambda it: asyncio.sleep(3 * (it.payload == 1)), queue="q", concurrency=3)
        for n in range(3):
            await cluster[0].publish("a", n, delivery="at_least_once")
        await asyncio.sleep(1)
        seen = []
        await client.subscribe("a", lambda event: seen.append(event.payload), queue="q")
        await getattr(slow, end)()
        await asyncio.sleep(10)
        assert seen == again


@virtual
async def test_one_slow_key_holds_back_a_bounded_number_of_events(monkeypatch, caplog):
    monkeypatch.setattr("fdn.receiving.consumer._HELD_MAX", 3)
    async with Cluster(1) as cluster, cluster.client() as client:
        subscription = await client.subscribe("a", lambda _: asyncio.sleep(2), concurrency=2, ordered_by="key")
        for key in (["cannot be hashed"], *[1] * 10):
            await cluster[0].publish("a", {"key": key})
        await asyncio.sleep(1)
        assert (len(subscription._inbox), subscription.pending) == (6, 9)
        assert "unhashable" in caplog.text
        await subscription.drain()
        assert subscription.pending == 0


@pytest.mark.parametrize("size", [100, 300_000])
@virtual
async def test_the_held_events_of_a_client_are_bounded_by_their_wire_size(size, monkeypatch):
    monkeypatch.setattr("fdn.receiving.consumer._HELD_BYTES_MAX", 2.5 * size)
    async with Cluster(1) as cluster, cluster.client() as client:
        subscription = await client.subscribe("a", lambda _: asyncio.sleep(2), concurrency=2, ordered_by=lambda _: 1)
        for _ in range(6):
            await cluster[0].publish("a", [bytes(size)])
        await asyncio.sleep(1)
        assert subscription._consumer.order.held == 3
        await subscription.drain()


def test_the_held_events_of_a_blocking_node_are_bounded_by_their_wire_size(monkeypatch):
    monkeypatch.setattr("fdn.receiving.consumer._HELD_BYTES_MAX", 250)
    may_end = threading.Event()
    with fdn.sync.Node(bind="tcp://127.0.0.1:0") as node:
        subscription = node.subscribe("a", lambda _: may_end.wait(60), concurrency=2, ordered_by=lambda _: 1)
        for _ in range(6):
            node.publish("a", [bytes(100)])
        order = subscription._consumer.order
        eventually("the reader stops", lambda: order.full, 60)
        assert order.held == 3
        may_end.set()
        subscription.drain()


@virtual
async def test_a_client_refuses_options_that_cannot_work():
    async with Cluster(1) as cluster, cluster.client() as client:
        for handler, option, value in (None, "concurrency", 2), (None, "ordered_by", "id"), (print, "concurrency", 0):
            with pytest.raises(fdn.ConfigError, match=option):
                await client.subscribe("a", handler, **{option: value})
        assert await cluster[0].publish("a") == 0


@pytest.mark.parametrize("kind", [list, iter])
@virtual
async def test_cast_many_sends_the_payloads_before_a_failed_one(kind):
    async with Cluster(1) as cluster, cluster.client() as client:
        seen = []
        cluster[0].serve("take", lambda n: seen.append(n))
        with pytest.raises(fdn.BadRequest):
            await client.cast_many("take", kind([1, 2, object(), 3]))
        await asyncio.sleep(1)
        assert seen == [1, 2]


@on_node_and_client
def test_blocking_classes_run_events_on_several_threads(is_client):
    both_keys, published = threading.Barrier(2, timeout=60), threading.Event()
    done, casts = [], queue.SimpleQueue()

    def handle(event):
        both_keys.wait()
        if event.payload["n"] == 0 and published.wait(60):
            subscription.drain()
        done.append(event.payload["n"])

    with fdn.sync.Node() as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
        face = client if is_client else node
        subscription = face.subscribe("a", handle, concurrency=4, ordered_by="key")
        for n in range(8):
            node.publish("a", {"key": n // 4, "n": n})
        published.set()
        subscription.drain()
        assert sorted(done, key=lambda n: n // 4) == [*range(8)]
        node.serve("take", lambda n: casts.put(n), threads=0)
        face.cast_many("take", [1, 2])
        assert [casts.get(timeout=60) for _ in range(2)] == [1, 2]


@virtual
async def test_a_durable_subscription_of_a_client_takes_the_options():
    begun = []

    async def handle(event):
        begun.append(event.payload["key"])
        await asyncio.sleep(10)

    async with Cluster(1, streams={"a": {"subjects": "a"}}) as cluster, cluster.client() as client:
        await client.subscribe("a", handle, durable="group", concurrency=3, ordered_by="key")
        for key in (1, 1, 2):
            await client.publish("a", {"key": key})
        await asyncio.sleep(3)
        assert begun == [1, 2]


@virtual
async def test_a_drain_ends_when_its_node_is_lost(caplog):
    async with Cluster(2) as cluster, cluster.client(0, timeout=60) as client:
        events = await client.subscribe("a")
        cluster.partition([cluster[0]], [cluster[1]])  # the drain waits for the other member
        draining = asyncio.create_task(events.drain())
        await asyncio.sleep(0.1)
        cluster.kill(0)
        await draining
        await client.flush()
        assert "the drain of a has lost its connection" in caplog.text
        assert [event async for event in events] == []


@pytest.mark.parametrize("pause_s", [0, 1])
@virtual
async def test_missed_counts_the_events_that_do_not_fit_the_payload_type(pause_s):
    async def publish():
        for payload in (1, "a", "b", 2, 3):
            await client.publish("a", payload)
            await asyncio.sleep(pause_s)

    async with Cluster(1) as cluster, cluster.client() as client:
        subscription = await client.subscribe("a", payload=int)
        publishing = asyncio.create_task(publish())
        assert [(await subscription.next(5)).missed for _ in range(3)] == [0, 2, 0]
        await publishing


class Load(msgspec.Struct):
    running: int


def _handlers(seen):
    def with_default(event: fdn.ClientEvent, into: list = seen):
        into.append(event.payload)

    def open_annotation(event: Any, retries: int = 3):
        seen.append(event.payload)

    def with_keyword(event: fdn.ClientEvent[Load], *, into: list):
        into.append(event.payload)

    def only_context(context: fdn.Context, load):
        seen.append(load)

    return {
        "a further default": (with_default, None, {"running": 1}),
        "an open annotation": (open_annotation, Load, Load(1)),
        "a partial": (functools.partial(with_keyword, into=seen), None, Load(1)),
        "payload= beside an event's type": (functools.partial(with_keyword, into=seen), dict, {"running": 1}),
        "payload= beside a context": (only_context, Load, Load(1)),
    }


@pytest.mark.parametrize("form", _handlers([]))
@virtual
async def test_a_handlers_further_parameters_and_payload_option(form):
    seen = []
    handler, payload, expected = _handlers(seen)[form]
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.subscribe("load", handler, payload=payload)
        await cluster[0].publish("load", Load(1))
        await asyncio.sleep(1)
    assert seen == [expected]
