"""While every stop is orderly, each accepted message is handled once and in order, and no call fails."""

import asyncio
import contextlib
import logging
import re

import msgspec
import pytest

import fdn
from fdn.forwarding.client_subscriptions import ClientSubscriptions
from fdn.forwarding.event_gateway import EventGateway
from fdn.runtime.data.data_plane import NoTicket
from fdn.settings import DataSettings
from fdn.testing import Cluster, virtual
from fdn.transports.wire.envelope import Envelope, Kind
from tests.doubles.readers import next_handled

STEP_S = 0.002


def dropped(caplog) -> int:
    return sum(int(count) for count in re.findall(r"dropped (\d+) (?:cast|event)", caplog.text))


@contextlib.asynccontextmanager
async def slow_cluster(size: int, **settings):
    """A cluster whose links take time, so that a stop finds messages in flight."""
    cluster = Cluster(size, **settings)
    cluster.use_latencies()
    async with cluster:
        yield cluster


@contextlib.asynccontextmanager
async def traffic(send, step_s: float = STEP_S):
    """Call `send` with rising numbers during the block. Yield the list of the accepted ones."""
    accepted, is_over = [], False

    async def run():
        while not is_over:
            await send(len(accepted))
            accepted.append(len(accepted))
            await asyncio.sleep(step_s)

    task = asyncio.create_task(run())
    await asyncio.sleep(0.1)
    yield accepted
    await asyncio.sleep(0.1)
    is_over = True
    await task
    await asyncio.sleep(3)


async def restart_all(cluster: Cluster) -> None:
    for name in ("n1", "n2", "n3"):
        await cluster.stop(name)
        await cluster.start(name)


@pytest.mark.long(keep_one_in=7)
@pytest.mark.parametrize("delivery", ["at_most_once", "at_least_once"])
@pytest.mark.parametrize("queue", ["", "workers"])
@pytest.mark.parametrize("publisher_at", ["n1", "n2"])
@virtual
async def test_a_rolling_restart_loses_no_event_between_clients(delivery, queue, publisher_at):
    async with slow_cluster(3) as cluster, cluster.client("n1") as reader, cluster.client(publisher_at) as writer:
        got, gaps = [], []
        await reader.subscribe(
            "a", lambda it: got.append((it.payload, it.missed)), queue=queue, on_gap=lambda: gaps.append(1)
        )
        async with traffic(lambda number: writer.publish("a", number, delivery=delivery), 0.01) as sent:
            await restart_all(cluster)
        await writer.flush()
        assert reader.connections > 1
        assert got == [(number, 0) for number in sent]
        assert not gaps


@virtual
async def test_a_moving_subscriber_gets_no_copy_of_an_event_that_its_next_node_also_receives():
    async with slow_cluster(3) as cluster, cluster.client("n1") as reader:
        got = []
        for name in ("n2", "n3"):
            await cluster[name].subscribe("a", lambda _: None)
        await reader.subscribe("a", lambda event: got.append(event.payload))
        async with traffic(lambda number: cluster["n3"].publish("a", number)) as sent:
            await cluster.stop("n1")
        assert got == sent


@virtual
async def test_a_rolling_restart_fails_no_call_and_loses_no_cast_between_clients():
    async with slow_cluster(3) as cluster, cluster.client("n1") as server, cluster.client("n2") as caller:
        begun = []

        async def work(number: int) -> int:
            begun.append(number)
            await asyncio.sleep(0.02)
            return number

        async def send(number: int) -> None:
            if number % 3:
                await caller.cast("work", number)
            else:
                assert await caller.call("work", number) == number

        await server.serve("work", work)
        async with traffic(send) as sent:
            await restart_all(cluster)
        assert server.connections > 1
        assert begun == sent


@virtual
async def test_a_long_call_and_a_stream_finish_at_the_former_node_while_new_calls_use_the_next_one():
    async with slow_cluster(2) as cluster, cluster.client("n1") as server, cluster.client("n1") as caller:

        async def count(last: int):
            for number in range(last):
                await asyncio.sleep(0.1)
                yield number

        async def read() -> list[int]:
            return [number async for number in caller.stream("count", 40)]

        await server.serve("count", count)

        async def sleep(seconds: float) -> str:
            return await asyncio.sleep(seconds, "slept")

        await server.serve("sleep", sleep)
        long_work = asyncio.gather(read(), caller.call("sleep", 4, timeout=20))
        await asyncio.sleep(0.5)
        stopping = asyncio.create_task(cluster.stop("n1"))
        await asyncio.sleep(1)
        assert await caller.call("sleep", 0, timeout=0.5) == "slept"
        assert caller.node_name == server.node_name == "n2"
        assert await long_work == [list(range(40)), "slept"]
        await stopping


@virtual
async def test_a_backlog_at_the_former_node_stays_ahead_and_delays_no_other_receiver():
    async with slow_cluster(2, drain_timeout_s=60) as cluster, cluster.client("n1") as client:
        handled = []

        async def index(number: int, document: bytes) -> None:
            await asyncio.sleep(0.01)
            handled.append(number)

        cluster["n2"].serve("index", index, concurrency=1)
        cluster["n2"].serve("echo", lambda value: value)
        await cluster.settle()
        for number in range(1100):
            await client.cast("index", [number, bytes(20_000)])
        stopping = asyncio.create_task(cluster.stop("n1"))
        await asyncio.sleep(1)
        assert client.node_name == "n2"
        assert await client.call("echo", 1, timeout=0.5) == 1
        await client.cast("index", [1100, b""])
        await stopping
        await asyncio.sleep(15)
        assert handled == list(range(1101))


@pytest.mark.parametrize("kind", ["cast", "publish", "call"])
@virtual
async def test_the_restart_of_the_only_node_loses_nothing_that_a_client_has_sent(kind):
    got = []
    app = fdn.App("lab")

    @app.service("report")
    async def report() -> None:
        await asyncio.sleep(1)

    @app.lifespan
    async def start_slowly(node):  # the client reconnects before the node offers its service
        await asyncio.sleep(0 if kind == "publish" else 2)
        yield

    app.service("reading")(lambda number: got.append(number))
    app.subscribe("reading")(lambda number: got.append(number))
    async with slow_cluster(1, app=app) as cluster, cluster.client() as sensor:
        async with traffic(lambda number: getattr(sensor, kind)("reading", number)) as sent:
            reporting = asyncio.create_task(sensor.call("report"))  # makes the drain last
            await asyncio.sleep(0.1)
            await cluster.stop("n1")
            await cluster.start("n1")
        await reporting
        await sensor.flush()
        assert got == sent


@pytest.mark.long(keep_one_in=11)
@pytest.mark.parametrize("kind", ["cast", "publish", "call"])
@pytest.mark.parametrize("down_s", [0.5, 2, 3, 10, 20])
@virtual
async def test_the_restart_of_the_only_node_loses_nothing_between_its_clients(kind, down_s):
    got = []
    async with slow_cluster(1) as cluster, cluster.client(timeout=30) as sensor, cluster.client() as recorder:
        await recorder.serve("reading", lambda number: got.append(number))
        await recorder.subscribe("reading", lambda event: got.append(event.payload))
        async with traffic(lambda number: getattr(sensor, kind)("reading", number), step_s=0.02) as sent:
            for _ in range(3):
                await cluster.stop("n1")
                await cluster.advance(down_s)
                await cluster.start("n1")
                await cluster.advance(3)
        assert got == sent


@virtual
async def test_a_moving_subscriber_gets_no_late_copy_that_arrives_together_with_its_subscribe(monkeypatch):
    def on_subscribe(self, *request):
        subscribe(self, *request)
        late = Envelope(Kind.EVENT, "a", body=msgspec.Raw(msgspec.msgpack.encode("late")))
        self._events.take(late, "n1", NoTicket(), 0.0, None)

    subscribe = ClientSubscriptions.on_subscribe
    async with slow_cluster(2) as cluster, cluster.client("n1") as reader:
        events = await reader.subscribe("a")
        monkeypatch.setattr(ClientSubscriptions, "on_subscribe", on_subscribe)
        await cluster.stop("n1")
        await cluster["n2"].publish("a", "new")
        assert (await events.next(1)).payload == "new"


@pytest.mark.parametrize("size", [1, 2])
@virtual
async def test_a_client_without_handover_gets_its_backlog_before_its_node_stops(size, monkeypatch):
    monkeypatch.setattr("fdn.forwarding.client_window._EVENTS_MAX", 64)
    async with slow_cluster(size) as cluster, cluster.client("n1", reconnect=False) as reader:
        events = await reader.subscribe("a")
        for number in range(500):
            await cluster[-1].publish("a", number, delivery="at_least_once")
            await asyncio.sleep(0.001)
        await cluster[-1].flush()
        await cluster.stop("n1")
        assert [(await next_handled(events, 1)).payload for _ in range(500)] == list(range(500))


@virtual
async def test_two_handlers_may_drain_their_client():
    async with Cluster(1) as cluster, cluster.client() as client:
        drained = []

        async def stop(_) -> None:
            await asyncio.sleep(0.1)
            drained.append(await client.drain())

        service = await client.serve("stop", stop)
        await client.subscribe("stop", stop)
        await cluster[0].cast("stop")
        await cluster[0].publish("stop")
        await service.wait()
        assert len(drained) == 2


@virtual
async def test_a_stopping_member_takes_the_casts_that_are_on_their_way_to_it():
    async with slow_cluster(3) as cluster:
        got = []
        for name in ("n1", "n2"):
            cluster[name].serve("work", lambda number: got.append(number))
        await cluster.settle()
        async with traffic(lambda number: cluster["n3"].cast("work", number), 0.0005) as sent:
            await cluster.stop("n1")
        assert sorted(got) == sent


@pytest.mark.parametrize("replacement_at", ["n1", "n2"])
@pytest.mark.parametrize("how", ["service", "client"])
@virtual
async def test_a_drained_service_finishes_its_backlog_and_fails_no_call(replacement_at, how):
    async with slow_cluster(2) as cluster, cluster.client(replacement_at) as replacement:
        handled = []

        async def work(number: int) -> None:
            await asyncio.sleep(0.004)
            handled.append(number)

        async def send(number: int) -> None:
            await (cluster["n2"].cast if number % 200 != 199 else cluster["n2"].call)("work", number)

        server = cluster.client("n1")
        service = await server.serve("work", work, concurrency=1)
        async with traffic(send) as sent:
            await asyncio.sleep(0.2)
            await replacement.serve("work", work)
            await (service if how == "service" else server).drain()
            await server.close()
        assert sorted(handled) == sent


@virtual
async def test_a_handler_may_drain_its_own_service():
    async with Cluster(1) as cluster, cluster.client() as client:

        async def last(_: None) -> str:
            await service.drain()
            return "done"

        service = await client.serve("last", last)
        assert await cluster[0].call("last") == "done"
        await service.wait()


@pytest.mark.parametrize("withdraws", [False, True])
@virtual
async def test_a_close_counts_the_casts_that_its_service_has_not_finished(withdraws, caplog):
    async with slow_cluster(1) as cluster:
        handled = []

        async def work(number: int) -> None:
            await asyncio.sleep(0.1 if number < 8 else 60)
            handled.append(number)

        async with cluster.client() as client:
            service = await client.serve("work", work, concurrency=4)
            for number in range(200):
                await cluster[0].cast("work", number)
            await asyncio.sleep(0.25)
            if withdraws:
                await service.withdraw()
    assert len(handled) == 8
    assert dropped(caplog) == 192


@pytest.mark.parametrize("closes", ["subscription", "client"])
@pytest.mark.parametrize("concurrency", [1, 4])
@virtual
async def test_a_close_counts_the_events_that_its_handler_has_not_finished(closes, concurrency, caplog):
    async with slow_cluster(1) as cluster:
        handled = []

        async def work(event) -> None:
            await asyncio.sleep(0.1)
            handled.append(event.payload)

        async with cluster.client() as client:
            subscription = await client.subscribe("a", work, concurrency=concurrency)
            for _ in range(300):
                await cluster[0].publish("a", bytes(100_000))
            await asyncio.sleep(0.25)
            if closes == "subscription":
                await subscription.close()
        await asyncio.sleep(0.1)  # a client's close lets a running handler go on
    assert handled
    assert dropped(caplog) == 300 - len(handled)


@pytest.mark.parametrize("owner", ["client", "node"])
@virtual
async def test_the_events_that_an_iterator_leaves_unread_are_counted_without_a_warning(owner, caplog):
    caplog.set_level(logging.INFO, "fdn")
    async with Cluster(1) as cluster, cluster.client() as client:
        events = await (client if owner == "client" else cluster[0]).subscribe("a")
        for number in range(5):
            await cluster[0].publish("a", number)
        await asyncio.sleep(0.1)
        await anext(events)
        await events.close()
    assert dropped(caplog) == 4
    assert not [record for record in caplog.records if record.levelno > logging.INFO]


async def flush_into_a_hung_subscription(cluster: Cluster, client) -> tuple[list[int], asyncio.Event, int]:
    handled, may_go_on, accepted = [], asyncio.Event(), 0

    async def on_order(order: list) -> None:
        await may_go_on.wait()
        handled.append(order[0])

    await cluster[-1].subscribe("orders", on_order)
    with contextlib.suppress(fdn.DeadlineExceeded):
        while True:
            await client.publish("orders", [accepted, bytes(200_000)])
            accepted += 1
    await client.flush()
    cluster.disconnect(client, "n1")
    await asyncio.sleep(1)
    return handled, may_go_on, accepted


@pytest.mark.parametrize("size", [1, 2])
@virtual
async def test_flushed_events_survive_a_reconnection(size):
    async with Cluster(size) as cluster, cluster.client("n1") as client:
        handled, may_go_on, accepted = await flush_into_a_hung_subscription(cluster, client)
        await client.flush()
        if size == 1:  # the same node keeps newer events behind the older ones
            await client.publish("orders", [accepted, b""])
            accepted += 1
        may_go_on.set()
        await asyncio.sleep(5)
        assert client.connections == 2
        assert handled == list(range(accepted))


@virtual
async def test_the_next_flush_logs_the_events_that_newer_ones_through_another_node_have_cost(caplog):
    async with Cluster(2) as cluster, cluster.client("n1") as client:
        handled, may_go_on, accepted = await flush_into_a_hung_subscription(cluster, client)
        await client.publish("orders", [accepted, b""])
        await client.flush()
        may_go_on.set()
        await asyncio.sleep(5)
        lost = accepted + 1 - len(handled)
        assert lost > 0
        assert f"the former node has dropped {lost} waiting event(s)" in caplog.text


@virtual
async def test_on_gap_runs_when_the_node_is_lost_and_when_the_subscription_is_restored():
    async with Cluster(1) as cluster, cluster.client() as client:
        gaps = []

        async def clear() -> None:
            gaps.append(client.connections)

        subscription = await client.subscribe("cache.drop", on_gap=clear)
        await cluster.stop("n1")
        await asyncio.sleep(1)
        assert gaps == [1]
        await cluster.start("n1")
        await asyncio.sleep(5)
        assert gaps == [1, 2]
        await cluster[0].publish("cache.drop", "lamp")
        assert (await anext(subscription))[:4:3] == ("cache.drop", -1)
        assert gaps == [1, 2]


@virtual
async def test_on_gap_runs_when_a_full_queue_drops_and_its_failure_is_logged(caplog):
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.subscribe("a", on_gap=lambda: 1 / 0)
        for number in range(8300):
            await cluster[0].publish("a", number)
        await asyncio.sleep(2)
        assert "on_gap of a failed" in caplog.text


@pytest.mark.parametrize("options", [{"on_gap": lambda event: None}, {"on_gap": 3}, {"on_gap": print, "durable": "d"}])
@virtual
async def test_an_unusable_on_gap_is_refused(options):
    async with Cluster(1) as cluster, cluster.client() as client:
        with pytest.raises(fdn.ConfigError, match="on_gap"):
            await client.subscribe("a", **options)


@pytest.mark.parametrize(("work_s", "expected"), [(4, ["begun", "ended"]), (3600, ["begun"])])
@virtual
async def test_a_failed_start_finishes_its_handlers_within_the_drain_timeout(work_s, expected):
    app, steps = fdn.App("early"), []

    async def work(seconds: int) -> None:
        steps.append("begun")
        await asyncio.sleep(seconds)
        steps.append("ended")

    @app.lifespan
    @contextlib.asynccontextmanager
    async def fail(node):
        await node.subscribe("work", work)
        await node.publish("work", work_s)
        await asyncio.sleep(1)
        raise fdn.Unreachable("no database")
        yield

    async with Cluster() as cluster:
        with pytest.raises(fdn.Unreachable, match="no database"):
            await cluster.start("n1", app)
        assert steps == expected


@virtual
async def test_a_node_that_cannot_join_finishes_the_casts_of_its_client():
    app, begun, ended = fdn.App("early"), [], []

    @app.service("work")
    async def work(number: int) -> None:
        begun.append(number)
        await asyncio.sleep(0.5)
        ended.append(number)

    async with Cluster(1, app=app) as cluster:
        client = cluster.client()
        await cluster.stop("n1")
        starting = asyncio.create_task(cluster.start("n1", join=["memory://absent"], join_timeout_s=3))
        await cluster.advance(1)
        with contextlib.suppress(fdn.Unreachable, fdn.DeadlineExceeded):
            while not starting.done():
                await client.cast("work@n1", len(begun))
                await cluster.advance(0.1)
        with pytest.raises(fdn.Unreachable):
            await starting
        assert ended == begun != []


@pytest.mark.parametrize("verb", ["call", "cast"])
@virtual
async def test_a_handler_can_use_its_node_while_that_joins(verb):
    app, arrived = fdn.App("early"), []
    app.service("record")(arrived.append)

    @app.service("work")
    async def work(node: fdn.Node) -> None:
        await node.cast("record@n1", "acknowledged", delivery="at_least_once")
        await node.cast_many("record@n1", ["one of many"])

    async with Cluster(1, app=app) as cluster:
        client = cluster.client()
        await cluster.stop("n1")
        starting = asyncio.create_task(cluster.start("n1", join=["memory://absent"], join_timeout_s=3))
        await cluster.advance(1)
        await getattr(client, verb)("work@n1")
        await cluster.advance(0.5)
        assert not starting.done()
        assert sorted(arrived) == ["acknowledged", "one of many"]
        with pytest.raises(fdn.Unreachable):
            await starting


@virtual
async def test_a_single_event_that_meets_a_closed_subscription_is_logged_with_a_number(caplog):
    async with slow_cluster(1) as cluster, cluster.client() as client:
        subscription = await client.subscribe("a", lambda _: None)
        await cluster[0].publish("a", 1)
        await subscription.close()
        await cluster.advance(1)
    assert dropped(caplog) == 1


@pytest.mark.parametrize("how", ["drain", "close"])
@pytest.mark.parametrize("queue", ["", "workers"])
@virtual
async def test_a_flushed_burst_is_routed_before_a_later_unsubscription(how, queue, caplog):
    count, handled = 400, []
    async with Cluster(1, data=DataSettings(sends_per_pass_max=4)) as cluster, cluster.client() as writer:
        subscription = await cluster[0].subscribe("a.*", lambda it: handled.append(it), queue=queue)
        for number in range(count):
            await writer.publish(f"a.{number}", number)
        await writer.flush()
        await getattr(subscription, how)()
    assert len(handled) + (dropped(caplog) if how == "close" else 0) == count


@pytest.mark.parametrize("reader", [0, 1])
@virtual
async def test_a_flush_waits_for_a_node_that_routes_slowly(reader, monkeypatch):
    async def route_slowly(gateway, *arguments):
        await asyncio.sleep(0.03)
        await route(gateway, *arguments)

    route, handled = EventGateway._process_intake, []
    monkeypatch.setattr(EventGateway, "_process_intake", route_slowly)
    async with Cluster(2) as cluster, cluster.client(0) as writer, cluster.client(reader) as client:
        subscription = await client.subscribe("a.*", handled.append)
        for number in range(100):
            await writer.publish(f"a.{number}", number)
        await writer.flush()
        await subscription.drain()
        assert [it.payload for it in handled] == list(range(100))
