"""A burst of events travels and waits as runs, and each of its events behaves like a single event."""

import asyncio
import contextvars
import itertools
import random

import msgspec
import pytest

import fdn
from fdn.events.event_runs import CLIENT_RUN_BYTES_MAX, RUN_EVENTS_MIN, SharedRun
from fdn.events.pubsub import Events
from fdn.events.queue import EventQueue, OverflowPolicy
from fdn.runtime.membership.identity import NodeIdentity
from fdn.scopes.context import current_scope
from fdn.testing import Cluster, virtual
from fdn.transports.wire.envelope import MetaKey
from fdn.transports.wire.runs import run_length
from tests.unit.fdn.events.test_handlers import NO_TICKET, Counting, deliver, handled
from tests.unit.fdn.harness import until

tenant: contextvars.ContextVar[int | None] = contextvars.ContextVar("tenant", default=None)


def run_of(payloads) -> SharedRun:
    return SharedRun("orders.eu", "n2-id", None, len(payloads), msgspec.Raw(msgspec.msgpack.encode(list(payloads))))


@pytest.fixture
def in_member_runs(monkeypatch) -> list[int]:
    """The lengths of the runs that nodes have received from members."""
    lengths, on_run = [], Events.on_run

    def count(self, origin, envelope, ticket):
        if not origin.is_client:
            lengths.append(run_length(envelope))
        on_run(self, origin, envelope, ticket)

    monkeypatch.setattr(Events, "on_run", count)
    return lengths


@pytest.mark.parametrize("from_client", [True, False])
@virtual
async def test_every_kind_of_subscriber_gets_a_burst_in_order(from_client, in_member_runs):
    # The subject changes within the burst, and one payload exceeds a client's run.
    burst = [(f"a.{number // 400}", bytes(20_000) if number == 77 else b"%100d" % number) for number in range(1000)]
    async with Cluster(3) as cluster, cluster.client(0) as sender, cluster.client(1) as client:
        seen = [[] for _ in range(6)]

        async def awaited(payload: bytes) -> None:
            seen[0].append(payload)

        async def suspending(payload: bytes) -> None:
            await asyncio.sleep(0)
            seen[1].append(payload)

        await cluster[1].subscribe("a.*", awaited)
        await cluster[1].subscribe("a.*", suspending)
        await cluster[2].subscribe("a.*", lambda payload: seen[2].append(payload))
        await cluster[2].subscribe("a.*", lambda payload: seen[3].append(payload), policy="drop_oldest")
        for own in seen[4:]:
            await client.subscribe("a.*", lambda event, own=own: own.append(event.payload))
        iterator = await cluster[2].subscribe("a.*")
        publisher = sender if from_client else cluster[0]
        # A node keeps a client's events single until it has the route, and the links are open.
        ready = [await node.subscribe("ready") for node in cluster.nodes[1:]]
        await cluster[0].publish("ready")
        for it in ready:
            await it.next(5)
        for subject in dict(burst):
            cluster[0]._events.publisher.route(subject)
        for subject, payload in burst:
            await publisher.publish(subject, payload)
        assert [(event.subject, event.payload) for event in [await iterator.next(5) for _ in burst]] == burst
        await until(lambda: all(len(it) == len(burst) for it in seen))
        assert seen == [[payload for _, payload in burst]] * len(seen)
        stats = [(await node.stats()).events for node in cluster]
        assert (stats[0].published, stats[0].sent) == (1 + len(burst), 2 + 2 * len(burst))
        assert [it.received for it in stats] == [0, 1 + len(burst), 1 + len(burst)]
        assert sum(in_member_runs) > len(burst)


@pytest.mark.parametrize("is_confirmed", [True, False])
@virtual
async def test_a_burst_for_a_group_is_shared_evenly_and_in_order(is_confirmed, in_member_runs, monkeypatch):
    monkeypatch.setattr(NodeIdentity, "may_write", lambda _, name: is_confirmed or name != "group_runs")
    async with Cluster(3) as cluster:
        members = [await cluster[place].subscribe("a", queue="g") for place in (1, 2, 2)]
        for number in range(300):
            await cluster[0].publish("a", number)
        shares = [[(await it.next(5)).payload for _ in range(100)] for it in members]
        assert sorted(itertools.chain(*shares)) == list(range(300))
        assert shares == [sorted(it) for it in shares]
        assert sum(in_member_runs) > 250 if is_confirmed else not in_member_runs


@virtual
async def test_events_with_headers_a_trace_or_groups_leave_during_the_call():
    async with Cluster(3) as cluster:
        places = (1, ""), (1, "g"), (1, "h"), (2, "i")
        readers = [await cluster[place].subscribe("a.*", queue=queue) for place, queue in places]
        await cluster[0].publish("a.0")  # opens the links
        with fdn.trace() as span, fdn.headers({"tenant": "a", "request": "0"}):
            assert cluster[0].publish("a.1", headers={"request": "1"}).result() == 2
        for reader in readers:
            await reader.next(5)
            event = await reader.next(5)
            assert (event.trace_id, event.headers) == (span.trace_id, {"tenant": "a", "request": "1"})
            assert not reader.pending
        refused = cluster[0].publish("a.1", headers={"request": 1})
        with pytest.raises(fdn.BadRequest, match="header 'request'"):
            await refused


@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_single_events_and_runs_begin_in_order_each_in_its_own_scope(seed, concurrency):
    rng, seen, sent = random.Random(seed), [], []

    async def handler(number: int) -> None:
        scope = current_scope()
        seen.append((number, scope and scope.headers, tenant.get()))
        if number % 7 == 0:
            tenant.set(number)
        if number % 11 == 0:
            await asyncio.sleep(0)
        _ = 1 / (number % 13)

    subscription = handled(handler, events_max=1000, concurrency=concurrency)
    while len(sent) < 600:
        number, draw = len(sent), rng.random()
        if draw < 0.03:
            subscription._deliver_run(run_of(range(number, number + 5)), NO_TICKET)
            sent += [(it, None, None) for it in range(number, number + 5)]
        elif draw < 0.06:
            await asyncio.sleep(0)
        else:
            headers = {"number": str(number)} if draw < 0.5 else None
            deliver(subscription, number, headers and {MetaKey.HEADERS: headers})
            sent.append((number, headers, None))
    await subscription.wait_idle()
    assert seen == sent
    assert subscription.failed == len(sent[::13])
    assert subscription._meters["orders.eu"].read().count == len(sent)
    await subscription.cancel()


@virtual
async def test_a_backlog_of_single_events_takes_few_jobs_and_lets_the_loop_run():
    seen = []

    async def handler(number: int) -> None:
        seen.append(number)

    subscription = handled(handler, events_max=1000)
    for number in range(1000):
        deliver(subscription, number)
    assert subscription._workers.queued == 1
    await asyncio.sleep(0)
    assert 0 < len(seen) <= 256
    await subscription.wait_idle()
    assert seen == list(range(1000))
    await subscription.cancel()


@pytest.mark.parametrize("kind", ["def", "async def", "suspending"])
@pytest.mark.parametrize("on_client", [True, False])
@virtual
async def test_each_event_of_a_run_begins_in_a_clean_context(on_client, kind):
    seen = []

    def plain(event) -> None:
        seen.append(tenant.get())
        if len(seen) % 3 == 0:
            tenant.set(len(seen))

    async def awaited(event) -> None:
        if kind == "suspending" and len(seen) % 2:
            await asyncio.sleep(0)
        plain(event)

    async with Cluster(2) as cluster, cluster.client(1) as client:
        await (client if on_client else cluster[1]).subscribe("a", plain if kind == "def" else awaited)
        for number in range(100):
            await cluster[0].publish("a", number)
        await until(lambda: len(seen) == 100)
        assert seen == [None] * 100


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("payloads", [[1, 0, 2, 3], [1, "invalid", 2, 3]])
@virtual
async def test_a_failing_event_costs_no_other_event_of_its_run(payloads, is_async):
    seen = []

    def plain(number: int) -> None:
        seen.append(number // number * number)

    async def awaited(number: int) -> None:
        plain(number)

    subscription = handled(awaited if is_async else plain)
    subscription._deliver_run(run_of(payloads), NO_TICKET)
    await subscription.wait_idle()
    assert (seen, subscription.failed) == ([1, 2, 3], 1)
    assert subscription._meters["orders.eu"].read().count == 4
    await subscription.cancel()


@pytest.mark.parametrize("policy", list(OverflowPolicy))
@pytest.mark.parametrize("seed", range(5))
@virtual
async def test_a_queue_treats_a_run_as_it_treats_single_events(seed, policy):
    async def observe(in_runs: bool) -> list[object]:
        rng, numbers, ticket, permits, states = random.Random(seed), itertools.count(), Counting(), asyncio.Queue(), []

        async def handle(number: int) -> None:
            await permits.get()
            states.append(number)

        subscription = handled(handle, policy, events_max=10)
        for _ in range(40):
            payloads, credit = [next(numbers) for _ in range(rng.randint(1, 8))], rng.choice([ticket, NO_TICKET])
            if in_runs:
                subscription._deliver_run(run_of(payloads), credit)
            else:
                for payload in payloads:
                    deliver(subscription, payload, ticket=credit)
            for _ in range(rng.randint(0, 8)):
                permits.put_nowait(None)
            await asyncio.sleep(1)
            states.append((subscription.pending, subscription.full, subscription.dropped, ticket.held))
        await subscription.cancel()
        assert ticket.held == 0
        return states

    assert await observe(in_runs=True) == await observe(in_runs=False)


@virtual
async def test_the_events_of_a_run_use_the_concurrency():
    begun, release = [], asyncio.Event()

    async def handle(number: int) -> None:
        begun.append(number)
        await release.wait()

    subscription = handled(handle, concurrency=4)
    subscription._deliver_run(run_of(range(10)), NO_TICKET)
    await asyncio.sleep(1)
    assert (begun, subscription.pending) == ([0, 1, 2, 3], 6)
    release.set()
    await subscription.drain()
    assert begun == [*range(10)]


@pytest.mark.parametrize(("ending", "handled_count"), [("close", 4), ("drain", 10)])
@virtual
async def test_a_handler_ends_its_subscription_within_a_run(ending, handled_count, caplog):
    finished = []

    async def handle(number: int) -> None:
        if number == 3:
            await getattr(subscription, ending)()
            await asyncio.sleep(1)
        finished.append(number)

    tasks = asyncio.all_tasks()
    subscription = handled(handle)
    subscription._deliver_run(run_of(range(10)), NO_TICKET)
    await asyncio.sleep(60)
    assert finished == [*range(handled_count)]
    assert ("dropped 6 event(s)" in caplog.text) == (ending == "close")
    assert asyncio.all_tasks() == tasks


@pytest.mark.parametrize("from_client", [True, False])
@virtual
async def test_a_burst_passes_the_queue_of_a_client_that_keeps_up(from_client, monkeypatch):
    queued, put = [], EventQueue.put
    monkeypatch.setattr(EventQueue, "put", lambda self, event, ticket: queued.append(event) or put(self, event, ticket))
    async with Cluster(2) as cluster, cluster.client(1) as sender, cluster.client(1) as receiver:
        events = await receiver.subscribe("a")
        for _ in range(2):  # the first burst teaches the node its route
            queued.clear()
            for number in range(300):
                await (sender if from_client else cluster[0]).publish("a", number)
            assert [(await events.next(5)).payload for _ in range(300)] == [*range(300)]
            await asyncio.sleep(1)
        assert len(queued) <= RUN_EVENTS_MIN


def test_all_clients_share_the_encoded_parts_of_a_run():
    small, large = run_of([bytes(100)] * 100), run_of([b"%100d" % number for number in range(500)])
    assert [part.packed for part in small.client_parts()] == [small.packed]
    assert [body for part in large.client_parts() for body in part.bodies] == large.bodies
    assert all(part.size <= CLIENT_RUN_BYTES_MAX for part in large.client_parts())
    assert next(large.client_parts()).packed is next(large.client_parts()).packed


@pytest.mark.parametrize("queue_max", [40, 41, 400])
@virtual
async def test_a_run_counts_towards_the_limits_of_a_reader(queue_max):
    async with Cluster(2) as cluster:
        first, second = cluster[0], cluster[1]
        events = await second.subscribe("a", queue_max=queue_max)
        await first.publish("a", 0)
        for number in range(1, 40):
            await first.publish("a", number)
        await asyncio.sleep(1)
        assert events.pending == 40
        assert events.full == (queue_max == 40)
        assert [(await anext(events)).payload for _ in range(40)] == list(range(40))
        assert events.used_share == 0
