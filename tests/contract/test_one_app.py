"""One app behaves equally on a node and on a client, in their asyncio and blocking forms."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator

import pytest

import fdn
import fdn.sync
from fdn.settings import CallSettings
from tests.contract.differences import CLASSES
from tests.contract.forms import PATIENCE_S
from tests.contract.stage import call


class Recorder(fdn.Interceptor):
    def __init__(self, seen):
        self._seen = seen

    async def on_send(self, outgoing, proceed):
        self._seen.append(("send", outgoing.target, outgoing.is_call, outgoing.is_event, outgoing.is_stream))
        if outgoing.target == "alias":
            outgoing.target = "outside"
        with fdn.headers({"via": "interceptor"}):
            return await proceed(outgoing)

    async def on_dispatch(self, incoming, proceed):
        if incoming.context.headers.get("token") == "bad":
            raise fdn.Denied("bad token")
        self._seen.append(("begin", incoming.target, incoming.arguments, incoming.is_call, incoming.is_event))
        try:
            return await proceed(incoming)
        finally:
            self._seen.append(("end", incoming.target))

    def on_run(self, run):
        self._seen.append(("run", run.kind, run.name, dict(run.arguments).get("cents")))
        yield


class Worker:
    """An app, and what it has observed."""

    def __init__(self):
        self.seen, self.order = [], []
        self.is_healthy = self.is_ready = True
        self.release = threading.Event()
        self.app = app = fdn.App("worker", interceptors=[Recorder(self.seen)])
        worker = self

        for name in ("outer", "inner"):

            @app.lifespan
            async def lifespan(node: fdn.Node, name=name):
                self.order.append(f"enter {name} {await node.call('outside', 0) is not None}")
                node.serve(name, lambda: name)
                yield
                self.order.append(f"exit {name} {await node.call('outside', 0) is not None}")

        checks = [
            fdn.Check(lambda: self.is_healthy, every=0.1, fall=1, rise=1, name="disk"),
            fdn.Check(lambda: self.is_ready, every=0.1, fall=1, rise=1, name="warm", readiness=True),
        ]

        @app.service("shop", version="2.0", labels={"zone": "eu"}, weight=7, endpoint="127.0.0.1:80", checks=checks)
        class Shop:
            def __init__(self, node: fdn.Node):
                worker.order.append("build")
                self._node = node

            @fdn.idempotent
            def price(self, cents: int, times: int = 2) -> int:
                return cents * times

            async def count(self, n: int) -> AsyncIterator[int]:
                for number in range(n):
                    worker.seen.append(("item", number))
                    yield number

            async def total(self, numbers: AsyncIterator[int]) -> int:
                return sum([number async for number in numbers])

            async def about(self, context: fdn.Context) -> list:
                return [context.target, context.node_name, self._node.name]

            async def forward(self) -> list:
                await self._node.cast("outside", 1)
                await self._node.publish("nobody.listens", 1)
                return [await self._node.call("alias", 1), [it async for it in self._node.stream("numbers")]]

            async def slow(self) -> str:
                worker.order.append("slow begins")
                await asyncio.to_thread(worker.release.wait, PATIENCE_S)
                worker.order.append("slow ends")
                return "done"

        @app.service("store", threads=1, checks=["call:thread"])
        class Store:
            def __init__(self):
                self._thread = threading.get_ident()

            def thread(self) -> bool:
                return self._thread == threading.get_ident()

        @app.service("blocking", threads=2)
        def blocking(number: int, node: fdn.sync.Node) -> list:
            with node.lock("blocking"):
                return [node.call("outside", number), list(node.stream("numbers"))]

        @app.service("hang", handler_timeout=0.05)
        async def hang() -> None:
            await asyncio.Event().wait()

        @app.service("flaky", retries=2)
        def flaky(label: str, context: fdn.Context) -> None:
            self.order.append((label, context.attempt))
            if label == "failing" and context.attempt < 3:
                raise KeyError(label)

        @app.subscribe("plain")
        def on_plain(value):
            self.order.append(("plain", value))

        @app.subscribe("typed.*", queue="workers", threads=2)
        def on_typed(cents: int, context: fdn.Context, node: fdn.sync.Node):
            self.order.append((context.target, cents, node.name))

        @app.task
        def triple(cents: int) -> int:
            return 3 * cents

        self.triple = triple


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def running(kind):
    """Yield a node that calls, the worker, and the object of the class `kind` that runs the worker's app."""
    outside = fdn.App()

    @outside.service("outside")
    def echo(number: int, context: fdn.Context) -> list:
        return [number, context.headers.get("via")]

    @outside.service("numbers")
    async def numbers() -> AsyncIterator[int]:
        yield 1

    worker, calls = Worker(), CallSettings(timeout_s=PATIENCE_S)
    async with fdn.Node(outside, bind="tcp://127.0.0.1:0", data_dir=":temp:", calls=calls) as hub:
        if kind.endswith("Client"):
            host = CLASSES[kind](hub.endpoint, name="worker", app=worker.app, timeout=PATIENCE_S)
        else:
            options = {"bind": "tcp://127.0.0.1:0", "join": [hub.endpoint], "stateless": True, "calls": calls}
            host = CLASSES[kind](worker.app, name="worker", **options)
        await call(kind, host.connect if kind.endswith("Client") else host.start)
        names = "shop", "store", "flaky", "inner"
        try:
            await until(lambda: all(any(it.ready for it in hub.registry.instances(name)) for name in names))
            yield hub, worker, host
        finally:
            worker.release.set()
            await call(kind, host.close)


def on_all_classes(test):
    def run(kind):
        async def main():
            async with running(kind) as (hub, worker, host):
                await test(kind, hub, worker, host)

        asyncio.run(main())

    return pytest.mark.parametrize("kind", CLASSES)(run)


@on_all_classes
async def test_services_answer(kind, hub, worker, host):
    assert await hub.call("shop.price", {"cents": 4}) == await hub.call("shop.price@worker", [2, 4]) == 8
    assert await hub.call(f"shop.about@{host.id}") == ["shop.about", "worker", "worker"]
    assert [it async for it in hub.stream("shop.count", 3)] == [0, 1, 2]
    assert await hub.call("shop.total", items=[1, 2, 3]) == 6
    assert await hub.call("inner") == "inner"
    assert await hub.call("store.thread") is True
    assert await hub.call("blocking", 5) == [[5, "interceptor"], [1]]
    assert await (await hub.submit(worker.triple, 2)).result() == 6
    for error, target, payload in [
        (fdn.BadRequest, "shop.price", "text"),
        (fdn.NotFound, "shop.absent", None),
        (fdn.WorkerTimeout, "hang", None),
    ]:
        with pytest.raises(error):
            await hub.call(target, payload)


@on_all_classes
async def test_the_registry_shows_the_declaration_and_the_health(kind, hub, worker, host):
    (it,) = hub.registry.instances("shop", match="zone=eu")
    assert (it.version, it.weight, it.endpoint, it.health) == ("2.0", 7, "127.0.0.1:80", "passing")
    assert ("price" in it.methods, tuple(it.idempotent)) == (True, ("shop.price",))
    worker.is_healthy = False
    await until(lambda: [it.health for it in hub.registry.instances("shop")] == ["critical"])
    assert hub.registry.instances("shop")[0].note == "disk: the service reports that it is unhealthy"
    worker.is_healthy, worker.is_ready = True, False
    await until(lambda: [(it.health, it.ready) for it in hub.registry.instances("shop")] == [("passing", False)])
    worker.is_ready = True
    await until(lambda: hub.registry.instances("shop")[0].ready)


@on_all_classes
async def test_interceptors_enclose_handlers_and_sends(kind, hub, worker, host):
    def taken():
        seen = [it for it in worker.seen if "store.thread" not in it]
        worker.seen.clear()
        return seen

    taken()
    await hub.call("shop.price", [1, 2])
    assert taken() == [
        ("begin", "shop.price", (1, 2), True, False),
        ("run", "service", "shop.price", 1),
        ("end", "shop.price"),
    ]
    _ = [it async for it in hub.stream("shop.count", 1)]
    assert [it[0] for it in taken()] == ["begin", "run", "item", "end"]
    assert await hub.call("shop.forward") == [[1, "interceptor"], [1]]
    assert [it[1:] for it in taken() if it[0] == "send"] == [
        ("outside", False, False, False),
        ("nobody.listens", False, True, False),
        ("alias", True, False, False),
        ("numbers", True, False, True),
    ]
    assert await call(kind, lambda: host.call("alias", 2)) == [2, "interceptor"]
    with pytest.raises(fdn.Denied):
        await hub.call("shop.price", [1, 2], headers={"token": "bad"})
    taken()
    await hub.publish("typed.a", 9)
    await until(lambda: ("end", "typed.a") in worker.seen)
    assert taken() == [
        ("begin", "typed.a", (9,), False, True),
        ("run", "subscription", "typed.*", 9),
        ("end", "typed.a"),
    ]


@on_all_classes
async def test_subscriptions_and_casts_are_handled(kind, hub, worker, host):
    async def handled(count, *sends):
        worker.order.clear()
        for send in sends:
            await send
        await until(lambda: len(worker.order) >= count)
        return worker.order

    assert await handled(1, hub.publish("plain", 7)) == [("plain", 7)]
    assert await handled(1, hub.publish("typed.a", 7)) == [("typed.a", 7, "worker")]
    attempts = [("failing", 1), ("failing", 2), ("failing", 3)]
    assert await handled(3, hub.cast("flaky", "failing")) == attempts
    casts = (hub.cast("flaky", label, delivery="at_least_once") for label in ("failing", "next"))
    assert await handled(4, *casts) == [*attempts, ("next", 1)]
    assert await hub.flush() == 0


@on_all_classes
async def test_lifespans_enclose_the_services(kind, hub, worker, host):
    assert worker.order == ["enter outer True", "enter inner True", "build"]
    with pytest.raises(fdn.ConfigError, match="too late"):
        worker.app.service("late")(lambda: None)
    slow = asyncio.ensure_future(hub.call("shop.slow"))
    await until(lambda: "slow begins" in worker.order)
    stopped = asyncio.ensure_future(call(kind, host.wait_stopped))
    closing = asyncio.ensure_future(call(kind, host.close))
    await until(lambda: not any(it.ready and it.status == "alive" for it in hub.registry.instances("shop")))
    worker.release.set()
    await asyncio.gather(closing, stopped)
    assert await slow == "done"
    assert worker.order[3:] == ["slow begins", "slow ends", "exit inner True", "exit outer True"]
