"""A client's burst of events travels in runs, also with headers or to a queue group, and arrives unchanged."""

import asyncio
import collections
import contextlib

import pytest

import fdn
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, Meta
from fdn.forwarding.event_gateway import EventGateway
from fdn.scopes.context import current_scope
from fdn.testing import Cluster, virtual
from tests.doubles.plain_clients import omit_feature

EVENTS = [(number, {"part": f"{number // 30}"} if number % 90 < 60 else {}) for number in range(180)]


async def publish_all(client):
    for number, headers in EVENTS:
        await client.publish("a", number, headers=headers)


@pytest.mark.parametrize("is_negotiated", [True, False])
@virtual
async def test_each_event_of_a_run_keeps_its_own_headers(is_negotiated, monkeypatch):
    if not is_negotiated:
        omit_feature(monkeypatch, "mixed_runs")
    async with Cluster(2) as cluster, cluster.client(0) as sender, cluster.client(0) as near, cluster.client(1) as far:
        subscriptions = [await it.subscribe("a") for it in (near, far, *cluster)]
        for _ in range(2):  # the first burst teaches the node its route
            await publish_all(sender)
            for events in subscriptions:
                arrived = [await events.next(5) for _ in EVENTS]
                assert [(it.payload, dict(it.headers)) for it in arrived] == EVENTS


@virtual
async def test_the_members_of_a_group_take_turns_within_a_run():
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        shares = collections.defaultdict(list)
        for member in range(7):
            await receiver.subscribe("a", lambda event, own=shares[member]: own.append(event.payload), queue="q")
        for burst in range(7):
            await publish_all(sender)
            await asyncio.sleep(1)
            assert sum(map(len, shares.values())) == len(EVENTS) * (burst + 1)
        assert {len(it) for it in shares.values()} == {len(EVENTS)}
        assert sorted(number for it in shares.values() for number in it) == sorted([*range(len(EVENTS))] * 7)


async def publish_unlike(client, count):
    """Publish events with changing subjects, headers and traces. Return what each handler must see."""
    sent = []
    for number in range(count):
        subject, headers = f"{'ab'[number % 3 == 0]}.{number}", {"n": f"{number}"} if number % 2 else {}
        with fdn.trace() if number % 5 == 0 else contextlib.nullcontext():
            await client.publish(subject, number, headers=headers)
            sent.append((subject, number, headers, trace_id()))
    return sent


def trace_id():
    scope = current_scope()
    return b"" if scope is None else scope.trace_id


@virtual
async def test_unlike_events_pass_the_node_together_and_keep_their_own_context(monkeypatch):
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        seen = {">": [], "a.*": []}
        for pattern, own in seen.items():

            async def handle(event, own=own):
                scope = current_scope()
                assert dict((scope and scope.headers) or {}) == event.headers
                own.append((event.subject, event.payload, event.headers, trace_id()))

            await receiver.subscribe(pattern, handle)
        await sender.publish("warm")
        await asyncio.sleep(1)
        seen[">"].clear()
        singles = []
        monkeypatch.setattr(EventGateway, "publish", lambda *frame: singles.append(frame))
        sent = await publish_unlike(sender, 300)
        await asyncio.sleep(1)
        assert seen == {">": sent, "a.*": [it for it in sent if it[0].startswith("a.")]}
        assert not singles


@virtual
async def test_unlike_events_keep_their_order_where_some_must_wait():
    async with Cluster(2) as cluster, cluster.client(0) as sender, cluster.client(0) as receiver:
        everything = await receiver.subscribe("*.*")
        grouped = await cluster[1].subscribe("b.*", queue="q")  # another node's group needs the general path
        sent = await publish_unlike(sender, 200)
        assert [(await everything.next(5)).payload for _ in sent] == list(range(200))
        assert [(await grouped.next(5)).payload for _ in range(0, 200, 3)] == list(range(0, 200, 3))


@pytest.mark.parametrize("heads", [None, [], [["a", None]], [["a", None], [1, None]], [["a", None], ["a", 1]]])
@virtual
async def test_a_run_with_malformed_heads_costs_only_itself(heads):
    async with Cluster(1) as cluster, cluster.client() as sender:
        events = await cluster[0].subscribe("a")
        await sender.publish("a", 0)
        await sender.flush()
        run = QueuedEnvelope(Kind.RUN, "a", 0, b"\x92\x01\x02", meta={Meta.HEADS: heads})
        queue = sender._core.connection.links["events"].send_queue
        queue._data.append(run)
        queue._data_count += 1
        queue._data_bytes += len(run.body)
        await sender.publish("a", 3)
        assert [(await events.next(5)).payload for _ in range(2)] == [0, 3]
        assert cluster[0]._kernel.data.stats().handler_faults == 0


@virtual
async def test_a_run_keeps_its_order_for_overlapping_groups_and_across_the_handlers_of_a_node():
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        wide, own = [], []
        await receiver.subscribe("x.*", lambda event: wide.append(event.payload), queue="g")
        await receiver.subscribe("x.eu", lambda event: None, queue="g")
        for subject in ("y.us", "y.eu"):
            await cluster[0].subscribe(subject, own.append)
        for prefix in "xy":
            for number in range(40):
                await sender.publish(f"{prefix}.{('us', 'eu')[number % 2]}", number)
            await asyncio.sleep(1)
        assert len(wide) >= 20
        assert wide == sorted(wide)
        assert own == list(range(40))


@virtual
async def test_a_queue_group_gets_a_members_event_with_attachments():
    async with Cluster(2) as cluster:
        seen = []
        await cluster[1].subscribe("a", seen.append, queue="handler")
        events = await cluster[1].subscribe("b", queue="iterator")
        for _ in range(3):
            for subject in "ab":
                await cluster[0].publish(subject, {"x": bytes(70_000)})
            assert len((await events.next(5)).payload["x"]) == 70_000
        assert len(seen) == 3
