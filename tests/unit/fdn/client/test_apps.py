"""The edges of a client that runs an app or a class. `tests/contract/test_one_app.py` compares it with a node."""

import asyncio
import threading
from collections.abc import Iterator

import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, until, virtual


def member_app():
    app = fdn.App("member")

    @app.every("1s", name="sweep")
    def sweep() -> None: ...

    @app.service("heavy", processes=2)
    def heavy() -> None: ...

    @app.service("beating", checks=["heartbeat"])
    def beating() -> None: ...

    @app.task(name="needy")
    async def needy(node: fdn.Node) -> None: ...

    app.stream("orders", "orders.>")
    return app


class Doubler:
    def twice(self, number: int) -> int:
        return 2 * number

    def digits(self, count: int) -> Iterator[int]:
        yield from range(count)

    def total(self, numbers: Iterator[int]) -> int:
        return sum(numbers)


@pytest.mark.parametrize("kind", [fdn.Client, fdn.sync.Client])
def test_what_needs_a_member_is_refused_by_name_before_any_effect(kind):
    with pytest.raises(fdn.ConfigError) as refusal:
        kind("tcp://127.0.0.1:1", app=member_app())
    for name in ("timer sweep", "processes= of the service heavy", "service beating", "task needy", "stream orders"):
        assert name in refusal.value.message
    assert "fdn.Node(app)" in refusal.value.hint
    with pytest.raises(fdn.ConfigError, match="processes= of the service x"):
        kind("tcp://127.0.0.1:1").serve("x", Doubler, processes=2)
    with pytest.raises(TypeError, match="color"):
        kind("tcp://127.0.0.1:1").serve("x", Doubler, color="red")


@virtual
async def test_an_app_must_be_started_and_may_start_again():
    app = fdn.App()

    @app.service("name")
    def name(client: fdn.Client) -> str:
        return client.name

    async with Cluster(1) as cluster:
        client = cluster.client(name="w", app=app)
        with pytest.raises(fdn.Error, match="has not started"):
            await client.call("name")
        for _ in range(2):
            async with client:
                assert await cluster[0].call("name") == "w"


@virtual
async def test_a_failed_lifespan_offers_nothing_and_exits_the_earlier_ones():
    app, exits = fdn.App(), []

    @app.lifespan
    async def first(client):
        await client.serve("early", lambda: 1)
        try:
            yield
        finally:
            exits.append(bool(cluster[0].registry.instances("early")))

    @app.lifespan
    async def second(client):
        await asyncio.sleep(1)
        raise KeyError("planted")
        yield

    async with Cluster(1) as cluster:
        client = cluster.client(app=app)
        with pytest.raises(fdn.Error, match="planted"):
            await client.connect()
        assert exits == [False]
        await client.wait_stopped()


@virtual
async def test_a_lifespan_that_ends_by_itself_closes_the_client():
    app = fdn.App()
    app.service("x")(lambda: 1)

    @app.lifespan
    async def brief(client):
        async with asyncio.timeout(5):
            yield

    async with Cluster(1) as cluster, cluster.client(app=app) as client:
        with pytest.raises(fdn.Error, match="ended by itself"):
            await client.wait_stopped()
        await until(lambda: not cluster[0].registry.instances("x"))


@virtual
async def test_a_close_aborts_the_start():
    app, begun = fdn.App(), asyncio.Event()

    @app.lifespan
    async def endless(client):
        begun.set()
        await asyncio.Event().wait()
        yield

    async with Cluster(1) as cluster:
        client = cluster.client(app=app)
        starting = asyncio.create_task(client.connect())
        await begun.wait()
        await client.close()
        with pytest.raises(fdn.Error, match="closed while it started"):
            await starting


@virtual
async def test_the_declaration_and_the_health_follow_a_move():
    healthy = [True]
    async with Cluster(2) as cluster:
        client = cluster.client(0, 1)
        check = fdn.Check(lambda: healthy[0], every=1, fall=1)
        await asyncio.create_task(client.serve("d", Doubler, threads=2, labels={"zone": "eu"}, checks=[check]))
        healthy[0] = False
        survivor = cluster[1]
        await until(lambda: [it.health for it in survivor.registry.instances("d")] == ["critical"])
        await cluster[0].stop()
        await until(lambda: [it.node for it in survivor.registry.instances("d")] == [survivor.id])
        (it,) = survivor.registry.instances("d")
        assert (it.health, it.labels, it.concurrency) == ("critical", {"zone": "eu"}, 2)
        assert [it async for it in survivor.stream("d.digits", 2)] == [0, 1]
        assert await survivor.call("d.total", items=[1, 2]) == 3


@virtual
async def test_a_declared_durable_subscription_waits_for_its_stream():
    app, seen = fdn.App(), []

    @app.subscribe("orders.*", durable="billing")
    def bill(order):
        seen.append(order)

    async with Cluster(1) as cluster, cluster.client(app=app):
        await cluster[0].streams.create("orders", "orders.>")
        await cluster[0].publish("orders.new", 7)
        await until(lambda: seen == [7], 60)


@virtual
async def test_an_older_node_gets_only_plain_functions():
    async with Cluster(1) as cluster:
        client = cluster.client()
        await client.serve("plain", lambda: 1)
        link = client._core.connection.links["data"]
        link.features = [it for it in link.features if it != "instances"]
        await client.serve("marked", fdn.idempotent(lambda: 1), retries=1)
        for options in ({"labels": {"a": "b"}}, {"weight": 2}, {"checks": [lambda: True]}):
            with pytest.raises(fdn.VersionMismatch, match=next(iter(options))):
                await client.serve("x", lambda: 1, **options)
        assert not cluster[0].registry.instances("x")


@virtual
async def test_a_full_send_queue_refuses_on_request():
    async with Cluster(1) as cluster:
        client = cluster.client()
        await client.publish("a", 1)
        await client.flush()
        cluster.pause(cluster[0])
        with pytest.raises(fdn.Overloaded):  # noqa: PT012
            for _ in range(2_000):
                await client.publish("a", bytes(60_000), when_full="refuse")
        cluster.resume(cluster[0])


def test_a_blocking_client_serves_a_class_with_checks():
    with fdn.sync.Node(bind="tcp://127.0.0.1:0") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
        client.serve("d", Doubler(), weight=3, checks=[lambda: "warning"])
        assert (client.call("d.twice", 2), list(client.stream("d.digits", 2))) == (4, [0, 1])
        assert client.call("d.total", items=[1, 2]) == 3
        assert [(it.weight, it.health) for it in node.registry.instances("d")] == [(3, "warning")]


def test_a_blocking_client_keeps_a_class_on_its_one_thread():
    class Bound:
        def __init__(self):
            self._thread = threading.get_ident()

        def is_home(self) -> bool:
            return self._thread == threading.get_ident()

    with fdn.sync.Node(bind="tcp://127.0.0.1:0") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
        client.serve("b", Bound, threads=1, checks=["call:is_home"])
        assert all(client.call("b.is_home") for _ in range(20))
        assert node.registry.instances("b")[0].health == "passing"


def test_a_blocking_client_with_an_app_has_all_its_methods():
    class Through(fdn.Interceptor):
        async def on_dispatch(self, incoming, proceed):
            return await proceed(incoming)

    with fdn.sync.Node(bind="tcp://127.0.0.1:0", data_dir=":temp:") as node:
        client = fdn.sync.Client(node.endpoint, app=fdn.App(interceptors=[Through()]), timeout=60)
        with client, client.subscribe("a") as events:
            client.subscribe("b", lambda event: client.publish("a", event.payload))
            client.publish("b", 7)
            assert events.next(60).payload == 7
            with client.serve("d", Doubler), client.lock("l") as lock:
                client.kv.put("k", "v", guard=lock)
                assert (client.call("d.total", items=[1, 2]), list(client.stream("d.digits", 1))) == (3, [0])
            client.serve("quit", lambda: client.close())
            node.cast("quit")
            client.wait_stopped()
        with pytest.raises(fdn.Error, match="does not run"):
            client.call("d.twice", 1)


def test_a_blocking_node_runs_a_handler_in_processes():
    with fdn.sync.Node(bind="tcp://127.0.0.1:0") as node, node.subscribe("out") as results:

        def double(number: int, node: fdn.sync.Node) -> None:
            node.publish("out", 2 * number)

        with node.subscribe("in", double, processes=1):
            node.publish("in", 2)
            assert results.next(60).payload == 4
