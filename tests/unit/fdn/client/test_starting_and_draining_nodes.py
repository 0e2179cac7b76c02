"""Whatever a node accepts from a client while it starts or drains takes effect."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

import fdn
from fdn.testing import Cluster, virtual

Check = Callable[[fdn.Node], Awaitable[None]]
WITHIN_S = 20


async def service(client: fdn.Client) -> Check:
    await client.serve("echo", lambda text: text)

    async def check(node: fdn.Node) -> None:
        assert await node.call("echo", "hello") == "hello"

    return check


def subscription(**options: str) -> Callable[[fdn.Client], Awaitable[Check]]:
    async def subscribe(client: fdn.Client) -> Check:
        got: asyncio.Queue[int] = asyncio.Queue()

        async def on_event(event: fdn.ClientEvent) -> None:
            got.put_nowait(event.payload)

        subject = "orders.new" if "durable" in options else "news.new"
        await client.subscribe(subject, on_event, **options)

        async def check(node: fdn.Node) -> None:
            await node.publish(subject, 7)
            assert await asyncio.wait_for(got.get(), WITHIN_S) == 7

        return check

    return subscribe


async def worker(client: fdn.Client) -> Check:
    @fdn.App("outside").task(name="double")
    async def double(number: int) -> int:
        return 2 * number

    await client.work(double)

    async def check(node: fdn.Node) -> None:
        assert await (await node.submit("double", 4)).result(timeout=WITHIN_S) == 8

    return check


async def lock(client: fdn.Client) -> Check:
    held = client.lock("door")
    await held.acquire()

    async def check(node: fdn.Node) -> None:
        with pytest.raises(fdn.DeadlineExceeded):
            await node.lock("door", timeout=WITHIN_S).acquire()  # longer than the lease
        await held.release()

    return check


KINDS = {
    "service": service,
    "subscription": subscription(),
    "group": subscription(queue="mailers"),
    "durable": subscription(durable="billing"),
    "worker": worker,
    "lock": lock,
}
each_kind = pytest.mark.parametrize("kind", KINDS)
with_and_without_app = pytest.mark.parametrize("has_app", [False, True], ids=["no app", "app"])


def shop() -> fdn.App:
    app = fdn.App("shop")

    @app.service("slow")
    async def slow(seconds: float) -> None:
        await asyncio.sleep(seconds)

    @app.subscribe("own.>")
    async def on_own(event: fdn.Event) -> None:
        pass

    return app


@contextlib.asynccontextmanager
async def founded() -> AsyncIterator[Cluster]:
    async with Cluster(1, expect=1) as cluster:
        await cluster[0].streams.create("orders", ["orders.>"])
        yield cluster


@pytest.mark.long(keep_one_in=5)
@each_kind
@with_and_without_app
@virtual
async def test_a_node_that_waits_for_its_seed_keeps_what_it_accepts(kind, has_app):
    async with founded() as cluster:
        node = cluster.make("n2", *[shop()] * has_app)
        cluster.partition(["n1"], ["n2"])
        starting = asyncio.create_task(node.start())
        await cluster.advance(0.5)
        client = await cluster.client(node).__aenter__()
        asking = asyncio.create_task(KINDS[kind](client))
        await cluster.advance(1)
        assert not starting.done()
        cluster.heal()
        await starting
        check = await asking
        await cluster.advance(1)
        await check(cluster[0])


@pytest.mark.parametrize("kind", ["service", "subscription", "group"])
@virtual
async def test_a_joining_node_confirms_a_receiver_only_when_the_members_know_it(kind):
    async with founded() as cluster:
        node = cluster.make("n2")
        cluster.partition(["n1"], ["n2"])
        starting = asyncio.create_task(node.start())
        await cluster.advance(0.1)
        client = await cluster.client(node).__aenter__()
        asyncio.get_running_loop().call_later(0.2, cluster.heal)
        check = await KINDS[kind](client)
        await check(cluster[0])
        await starting


@pytest.mark.parametrize("kind", ["service", "subscription", "group"])
@virtual
async def test_a_node_that_is_slow_after_its_join_serves_its_clients(kind, monkeypatch):
    may_go_on = asyncio.Event()
    async with founded() as cluster:
        node = cluster.make("n2")
        monkeypatch.setattr(node, "_fetch_release", may_go_on.wait)
        starting = asyncio.create_task(node.start())
        await cluster.advance(2)
        check = await KINDS[kind](await cluster.client(node).__aenter__())
        await check(cluster[0])
        may_go_on.set()
        await starting


@pytest.mark.long(keep_one_in=3)
@each_kind
@virtual
async def test_a_node_in_its_lifespan_serves_its_clients_before_its_own_app(kind):
    may_go_on = asyncio.Event()
    app = shop()

    @app.lifespan
    async def lifespan(node: fdn.Node) -> AsyncIterator[None]:
        node.serve("early", lambda: None)
        await may_go_on.wait()
        yield

    async with founded() as cluster:
        node = cluster.make("n2", app)
        starting = asyncio.create_task(node.start())
        await cluster.advance(2)
        check = await KINDS[kind](await cluster.client(node).__aenter__())
        assert {it.name for it in cluster[0].offers().get(node.id, ())} <= {"echo"}
        if kind in ("worker", "durable"):  # stored work waits for the end of the start
            asyncio.get_running_loop().call_later(5, may_go_on.set)
        await check(cluster[0])
        may_go_on.set()
        await starting


@pytest.mark.long(keep_one_in=3)
@each_kind
@with_and_without_app
@virtual
async def test_a_client_that_reaches_a_drained_node_is_served_all_the_same(kind, has_app):
    async with founded() as cluster:
        node = await cluster.start("n2", *[shop()] * has_app)
        await cluster.settle()
        await node.drain()
        check = await KINDS[kind](await cluster.client(node).__aenter__())
        await check(cluster[0])


@virtual
async def test_a_busy_client_leaves_a_drained_node_when_its_call_has_ended():
    async with Cluster(2, app=shop()) as cluster:
        await cluster[1].drain()
        client = await cluster.client(cluster[1]).__aenter__()
        call = asyncio.create_task(client.call("slow", 3.0))
        await cluster.advance(0.1)
        check = await service(client)
        await call
        await cluster.advance(5)
        await check(cluster[0])


@pytest.mark.long(keep_one_in=3)
@each_kind
@virtual
async def test_work_that_a_node_accepts_during_its_stop_moves_to_another_node(kind):
    async with founded() as cluster:
        node = await cluster.start("n2", shop())
        await cluster.settle()
        call = asyncio.create_task(cluster[0].call("slow", 3.0))
        await cluster.advance(0.1)
        stopping = asyncio.create_task(cluster.stop(node))
        await cluster.advance(1)
        check = await KINDS[kind](await cluster.client(node).__aenter__())
        await asyncio.gather(call, stopping)
        await cluster.advance(5)
        await check(cluster[0])
