"""An exception in user code fails that one piece of work; an exception from a signal ends the process."""

import asyncio
import gc
import queue
import signal
import sys

import msgspec
import pytest

import fdn
from fdn.scopes.process_exits import run_loop
from fdn.testing import Cluster, until, virtual


class Abort(BaseException):
    pass


ERRORS = [SystemExit, KeyboardInterrupt, StopIteration, Abort]


def handlers(error):
    def plain(value: int = 0):
        raise error

    async def at_once(value: int = 0):
        raise error

    async def waits(value: int = 0):
        await asyncio.sleep(0)
        raise error

    return plain, at_once, waits


@pytest.mark.parametrize("error", [*ERRORS, GeneratorExit])
@virtual
async def test_services_fail_one_message(error):
    class Strict(msgspec.Struct, array_like=True):
        def __post_init__(self):
            raise error

    async def decodes(value: Strict):
        pass

    app = fdn.App()
    for handler in (*handlers(error), decodes):
        app.service(handler.__name__)(handler)
    app.service("thread", threads=1)(handlers(error)[0])
    async with Cluster(2, app=app) as cluster:
        for name in ("plain", "at_once", "waits", "thread", "decodes"):
            payload = [] if name == "decodes" else 1
            for _ in range(5):
                await cluster[1].cast(f"{name}@n1", payload)
            with pytest.raises(fdn.RemoteError, match=error.__name__):
                await cluster[1].call(f"{name}@n1", payload)
        await until(lambda: cluster[0]._dispatcher.stats().failed == 30)


@pytest.mark.parametrize("error", ERRORS)
@virtual
async def test_streams_subscriptions_timers_and_checks_go_on(error):
    app = fdn.App()

    @app.service("stream")
    async def stream():
        yield 1
        raise error

    for handler in handlers(error):
        app.every(10)(handler)
        app.service(handler.__name__, checks=[handler])(lambda: None)
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        items = node.stream("stream")
        assert await anext(items) == 1
        with pytest.raises(fdn.RemoteError, match=error.__name__):
            await anext(items)
        plain, _, waits = handlers(error)
        subscriptions = [await node.subscribe("news", handler) for handler in handlers(error)]
        subscriptions.append(await node.subscribe("news", waits, concurrency=2, ordered_by=plain))
        await node.publish("news", 1)
        await node.publish("news", 2)
        await cluster.advance(25)
        assert [each.failed for each in subscriptions] == [2] * 4
        assert (await node.stats()).timers.failed == 6
        assert {each.service for each in node.registry.find("health=critical")} == {"plain", "at_once", "waits"}


def test_handlers_of_clients_and_blocking_nodes_go_on():
    heard = queue.SimpleQueue()

    def on_event(event):
        heard.put(event.payload)
        sys.exit(2)

    async def in_a_task():
        await asyncio.gather(handlers(SystemExit)[2]())

    async def main():
        async with fdn.Client(node.endpoint, timeout=30) as client:
            for error in ERRORS:
                for handler in handlers(error):
                    name = f"{handler.__name__}-{error.__name__}"
                    await client.serve(name, handler)
                    with pytest.raises(fdn.RemoteError, match=error.__name__):
                        await client.call(name, 1)
            await client.subscribe("news", on_event)
            node.publish("news", 1)
            node.publish("news", 2)
            return sorted([await asyncio.to_thread(heard.get, timeout=30) for _ in range(6)])

    with fdn.sync.Node() as node, fdn.sync.Client(node.endpoint, timeout=30) as blocking:
        node.serve("task", in_a_task)
        with pytest.raises(fdn.RemoteError, match="SystemExit"):
            node.call("task")
        node.subscribe("news", on_event)
        blocking.subscribe("news", on_event)
        assert asyncio.run(main()) == [1, 1, 1, 2, 2, 2]


@pytest.mark.parametrize("kind", ["plain", "waits"])
@pytest.mark.parametrize("on_signal", [signal.default_int_handler, lambda *_: sys.exit(3), lambda n, f: sys.exit(3)])
def test_a_signal_that_interrupts_a_handler_ends_the_program(kind, on_signal):
    app = fdn.App()

    @app.service("plain")
    def plain():
        signal.raise_signal(signal.SIGINT)

    @app.service("waits")
    async def waits():
        await asyncio.sleep(0)
        plain()

    async def main():
        node = await cluster.start()
        signal.signal(signal.SIGINT, on_signal)
        await node.call(kind)

    cluster, former = Cluster(app=app), signal.getsignal(signal.SIGINT)
    with asyncio.Runner() as runner:
        try:
            with pytest.raises((KeyboardInterrupt, SystemExit)):
                runner.run(main())
        finally:
            signal.signal(signal.SIGINT, former)
            runner.run(cluster.close())
    gc.collect()  # the worker's task logs its unread exception here, and not in a later test


def test_a_task_outside_handlers_still_ends_the_program():
    async def main():
        await asyncio.gather(handlers(SystemExit)[2](), return_exceptions=True)

    with pytest.raises(SystemExit):
        run_loop(main())
