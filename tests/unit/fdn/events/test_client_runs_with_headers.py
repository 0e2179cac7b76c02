"""A client's burst of events travels in runs, also with headers or to a queue group, and arrives unchanged."""

import asyncio
import collections
import contextlib

import msgspec
import pytest

import fdn
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, Meta
from fdn.events.publisher import Publisher
from fdn.events.queue import EventQueue
from fdn.forwarding.event_gateway import EventGateway
from fdn.messages.payloads import encode
from fdn.scopes.context import current_scope
from fdn.testing import Cluster, virtual
from fdn.transports.wire.envelope import Envelope
from tests.doubles.plain_clients import omit_feature, send_no_runs

EVENTS = [(number, {"part": f"{number // 30}"} if number % 90 < 60 else {}) for number in range(180)]


async def publish_all(client):
    for number, headers in EVENTS:
        await client.publish("a", number, headers=headers)


@pytest.mark.parametrize("omitted", ["", "mixed_runs", "event_runs"])
@virtual
async def test_each_event_of_a_run_keeps_its_own_headers(omitted, monkeypatch):
    if omitted:
        omit_feature(monkeypatch, omitted)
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
        grouped = await cluster[1].subscribe("b.*", queue="q")  # the link to its node has yet to open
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


def calls_of(monkeypatch, owner, name):
    """Return a list that gets the arguments of each call of a method."""
    calls, method = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda self, *arguments: (calls.append(arguments), method(self, *arguments))[1])
    return calls


@virtual
async def test_single_events_pass_the_node_together_between_clients_that_know_no_runs(monkeypatch):
    omit_feature(monkeypatch, "event_runs")
    send_no_runs(monkeypatch)
    forwarded, queued = calls_of(monkeypatch, Publisher, "forward"), calls_of(monkeypatch, EventQueue, "put")
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        events = await receiver.subscribe("*.*")
        await sender.publish("warm.up")
        await events.next(5)
        forwarded.clear()
        queued.clear()
        sent = await publish_unlike(sender, 100)
        arrived = [await events.next(5) for _ in sent]
        assert [(it.subject, it.payload, it.headers) for it in arrived] == [it[:3] for it in sent]
        assert [fdn.Event._from_event(it).trace_id for it in arrived] == [it[3].hex() for it in sent]
        assert len(forwarded) < 10
        assert not queued


@virtual
async def test_single_events_keep_their_order_around_those_that_join_no_run(monkeypatch):
    omit_feature(monkeypatch, "event_runs")
    send_no_runs(monkeypatch)
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        subscriptions = [await it.subscribe("a") for it in (receiver, cluster[0])]
        sent = [[number, bytes(70_000 if number % 20 == 9 else 0)] for number in range(60)]
        for number, payload in enumerate(sent):
            await sender.publish("a", payload, key="k" if number % 20 == 15 else None)
        for events in subscriptions:
            assert [(await events.next(5)).payload for _ in sent] == sent


@virtual
async def test_events_with_the_same_subject_and_headers_state_them_once(monkeypatch):
    metas, forward_runs = [], EventGateway.forward_runs

    def record(gateway, session, envelopes, may_forward):
        metas.extend(it.meta for it in envelopes if it.kind == Kind.RUN)
        forward_runs(gateway, session, envelopes, may_forward)

    monkeypatch.setattr(EventGateway, "forward_runs", record)
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        events = await receiver.subscribe("a")
        for number in range(30):
            await sender.publish("a", number, headers={"b": "c"})
        assert [(await events.next(5)).headers for _ in range(30)] == [{"b": "c"}] * 30
        assert metas
        assert all(it == {Meta.HEADERS: {"b": "c"}} for it in metas)


@virtual
async def test_acknowledged_events_enter_one_queue_if_no_stream_may_store_them(monkeypatch):
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        seen = []
        await receiver.subscribe("a", lambda event: seen.append(event.payload), queue="q")
        await asyncio.sleep(30)
        taken = calls_of(monkeypatch, EventGateway, "_process_intake")
        await asyncio.gather(*(sender.publish("a", number, delivery="at_least_once") for number in range(50)))
        await asyncio.sleep(1)
        assert seen == list(range(50))
        assert not taken


@pytest.mark.parametrize("is_plain", [True, False])
@virtual
async def test_a_group_on_several_nodes_shares_a_run_in_turns_and_in_order(is_plain, monkeypatch):
    async with Cluster(3) as cluster, cluster.client(0) as sender:
        shares, everything = [[] for _ in range(4)], []
        for node, own in zip((0, 1, 1, 2), shares, strict=True):
            await cluster.client(node).subscribe("*.*", lambda event, own=own: own.append(event.payload), queue="q")
        await cluster[1].subscribe("*.*", everything.append)
        for _ in range(4):  # opens the links
            await sender.publish("a.0", -1)
        await asyncio.sleep(1)
        singles = []
        monkeypatch.setattr(EventGateway, "publish", lambda *frame: singles.append(frame))
        for number in range(200) if is_plain else ():
            await sender.publish("a.0", number)
        await publish_unlike(sender, 0 if is_plain else 200)
        await asyncio.sleep(1)
        assert not singles
        assert everything == sorted(it for own in shares for it in own) == [-1] * 4 + list(range(200))
        assert all(own == sorted(own) and len(own) == 51 for own in shares)


@virtual
async def test_a_plain_event_reaches_a_client_behind_the_earlier_events_with_options():
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        prices, ends = await receiver.subscribe("price"), await receiver.subscribe("end")
        await sender.publish("warm")
        await sender.flush()
        arrived, on_events = [], receiver._core._on_events
        receiver._core._on_events = lambda link, inbox, *rest: (
            arrived.append(inbox.pattern),
            on_events(link, inbox, *rest),
        )
        for number in range(10):
            await sender.publish("price", number, key="tea")
        await sender.publish("end")
        await ends.next(5)
        assert arrived[-1] == "end"
        assert prices.pending == 10


async def replace_next_batch(sender, monkeypatch, envelope):
    """Let the node get an envelope that only a client in another language would send."""
    await sender.publish("warm")
    await sender.flush()
    forward_runs = EventGateway.forward_runs

    def replace(gateway, session, envelopes, may_forward):
        envelopes[:] = [envelope if it.to == "placeholder" else it for it in envelopes]
        forward_runs(gateway, session, envelopes, may_forward)

    monkeypatch.setattr(EventGateway, "forward_runs", replace)
    await sender.publish("placeholder")
    await asyncio.sleep(1)


@virtual
async def test_a_plain_handler_gets_a_clients_event_with_attachments(monkeypatch):
    async with Cluster(1) as cluster, cluster.client() as sender:
        seen, payload = [], {"x": bytes(70_000)}
        await cluster[0].subscribe("a", seen.append)
        await replace_next_batch(sender, monkeypatch, Envelope(Kind.EVENT, "a", 0, 0, {}, encode(payload)))
        assert seen == [payload]


@virtual
async def test_large_shared_headers_are_not_encoded_for_each_event_of_a_run(monkeypatch):
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        events, counts, forward = await receiver.subscribe("a"), [], Publisher.forward
        monkeypatch.setattr(
            Publisher, "forward", lambda it, run, shares: (counts.append(run.count), forward(it, run, shares))
        )
        bodies = msgspec.Raw(msgspec.msgpack.encode(list(range(100))))
        await replace_next_batch(
            sender, monkeypatch, Envelope(Kind.RUN, "a", 0, 0, {Meta.HEADERS: {"k": "v" * 8000}}, bodies)
        )
        assert [(await events.next(5)).payload for _ in range(100)] == list(range(100))
        assert max(counts) == 1
