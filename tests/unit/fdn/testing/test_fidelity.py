"""A test in memory gets the result of real nodes."""

import asyncio
import concurrent.futures
import contextlib
import logging
import threading
import time

import pytest

import fdn
from fdn.testing import Cluster, eventually, under_faults, until, virtual


def warnings_of(caplog):
    """Return the id of each warning in the log, or the whole line if it has no id."""
    lines = [it.getMessage() for it in caplog.records if it.levelno >= logging.WARNING]
    return [it.rpartition("[fdn warning ")[2].removesuffix("]") for it in lines]


def of_tests(caplog):
    return [it for it in warnings_of(caplog) if it == "real_time_in_test"]


@virtual
async def test_until_awaits_a_coroutine():
    async with Cluster(1) as cluster:
        with pytest.raises(AssertionError, match="not within 2"):
            await until(lambda: cluster[0].kv.get("key"), timeout_s=2)
        with pytest.raises(AssertionError, match="not within 2"):
            await until(asyncio.Event().wait, timeout_s=2)
        await cluster[0].kv.put("key", "value")
        await until(lambda: cluster[0].kv.get("key"))
        await until(asyncio.get_running_loop().create_future)  # a future is a value


def test_eventually_awaits_a_coroutine_or_refuses_it():
    results = [0, 7]

    async def probe():
        return results.pop(0)

    async def on_a_loop():
        eventually("seven", probe)

    assert eventually("seven", probe) == 7
    with pytest.raises(fdn.BadRequest, match="until"):
        asyncio.run(on_a_loop())


@virtual
async def test_time_passes_while_the_node_of_a_plain_def_is_paused():
    app, may_end, began = fdn.App(), threading.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    @app.task
    def work() -> None:
        loop.call_soon_threadsafe(began.set)
        may_end.wait(30)

    async with Cluster(1, app=app) as cluster:
        run = await cluster.client().submit(work)
        await began.wait()
        cluster.pause(0)
        may_end.set()
        await cluster.advance(3)
        cluster.resume(0)
        await run.result()


@virtual
async def test_a_thread_reads_the_clusters_time():
    async with Cluster(1) as cluster:
        assert await asyncio.to_thread(lambda: cluster.now) == cluster.now


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("count", [3, 5])
@virtual
async def test_the_end_of_a_healthy_cluster_logs_no_warning(count, caplog):
    app = fdn.App()
    app.stream("orders", ["orders.>"])

    @app.task
    async def work() -> None: ...

    @app.subscribe("orders.new", durable="billing")
    async def bill(order: int) -> None: ...

    async with Cluster(count, app=app) as cluster:
        await cluster[0].kv.put("key", "value")
        await cluster[0].publish("orders.new", 1)
        await (await cluster[0].submit(work)).result()
        await cluster.advance(5)
    assert warnings_of(caplog) == []


@pytest.mark.long
@under_faults(seed=0, only=[2, 6])
async def test_no_task_is_blamed_for_injected_crashes():
    app = fdn.App()

    @app.task
    async def export() -> None:
        await asyncio.sleep(10)

    async with Cluster(3, app=app) as cluster:
        run = await cluster.client(timeout=60).submit(export)
        await cluster.advance(30)
        await cluster.recover()
        await run.result()


async def end(cluster, how, which):
    if how == "stop":
        await cluster.stop(which)
    else:
        getattr(cluster, how)(which)


@pytest.mark.parametrize("how", ["kill", "crash", "stop"])
@pytest.mark.parametrize("caller", ["client", "n1", "n2"])
@virtual
async def test_the_asyncio_tasks_of_a_handler_end_with_its_node(how, caller):
    app, tasks, done, gate = fdn.App(), [], [], asyncio.Event()

    async def after(wait, node):
        await wait()
        done.append(node)

    @app.service("order")
    async def order(context: fdn.Context) -> None:
        tasks.extend(asyncio.create_task(after(it, context.node)) for it in (gate.wait, lambda: asyncio.sleep(30)))

    async with Cluster(2, app=app) as cluster:
        for target in ("order@n1", "order@n2"):
            await (cluster.client() if caller == "client" else cluster[caller]).call(target)
        await end(cluster, how, "n2")
        await cluster.advance(1)
        gate.set()
        await cluster.advance(60)
        assert done == ["n1", "n1"]


@virtual
async def test_a_kill_spares_the_tasks_of_clients_and_the_reader_of_a_shared_queue():
    app, tasks, queue = fdn.App(), [], asyncio.Queue()

    async def wait(work):
        await work

    @app.service("start")
    async def start() -> None:
        tasks.append(asyncio.create_task(wait(queue.get())))

    async def on_event(_: int) -> None:
        tasks.append(asyncio.create_task(wait(asyncio.Event().wait())))

    async with Cluster(1, app=app) as cluster, fdn.Client(cluster[0].endpoint) as client:
        await client.call("start")
        await client.subscribe("event", on_event)
        await client.serve("mine", on_event)
        await cluster[0].publish("event", 1)
        await cluster[0].call("mine", 1)
        await until(lambda: len(tasks) == 3)
        cluster.kill(0)
        await cluster.advance(1)
        assert not any(it.done() for it in tasks)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("how", ["kill", "crash"])
@pytest.mark.parametrize("place", ["task", "service", "own service", "background"])
@pytest.mark.parametrize("wrap", [lambda it: it, asyncio.gather, asyncio.shield])
@virtual
async def test_a_dead_node_releases_what_it_holds_but_compensates_nothing(how, place, wrap):
    app, log, tasks = fdn.App(), [], []

    @contextlib.asynccontextmanager
    async def connection():
        try:
            yield
        finally:
            await asyncio.sleep(0.05)
            log.append("closed")

    async def refund():
        await asyncio.sleep(1)
        log.append("refunded")

    async def charge() -> None:
        try:
            async with connection():
                log.append("began")
                await asyncio.Event().wait()
        finally:
            await wrap(refund())

    app.task(charge)
    app.service("charge")(charge)

    @app.service("begin")
    async def begin() -> None:
        tasks.append(asyncio.create_task(charge()))

    async with Cluster(1, app=app) as cluster:
        face = cluster[0] if place == "own service" else cluster.client()
        call = asyncio.ensure_future(
            face.submit(charge) if place == "task" else face.call("begin" if place == "background" else "charge")
        )
        await until(lambda: log)
        await end(cluster, how, 0)
        await cluster.advance(20)
        await asyncio.gather(call, return_exceptions=True)
    # The lost connection and the teardown both cancel a remote call, and the second cancellation ends its close.
    assert log == ["began", "closed"][: 1 if place == "service" else 2]


@virtual
async def test_a_kill_ends_although_a_task_ignores_each_cancellation():
    app, tasks, is_over = fdn.App(), [], False

    async def stubborn():
        while not is_over:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    @app.service("begin")
    async def begin() -> None:
        tasks.append(asyncio.create_task(stubborn()))

    async with Cluster(1, app=app) as cluster:
        await cluster.client().call("begin")
        cluster.kill(0)
        await cluster.start(0)
        is_over = True


@pytest.mark.parametrize("limit", ["call", "wait_for", "executor"])
@virtual
async def test_a_time_limit_expires_beside_a_slow_thread(limit):
    app, may_end = fdn.App(), threading.Event()

    @app.service("call", threads=1)
    def call() -> None:
        may_end.wait(60)

    @app.service("wait_for")
    async def wait_for() -> None:
        await asyncio.wait_for(asyncio.to_thread(may_end.wait, 60), 0.1)

    @app.service("executor")
    async def executor() -> None:
        await asyncio.wait_for(asyncio.get_running_loop().run_in_executor(threads, may_end.wait, 60), 0.1)

    with concurrent.futures.ThreadPoolExecutor(1) as threads:
        async with Cluster(1, app=app) as cluster:
            with pytest.raises(fdn.Error, match=r"deadline|Timeout|within"):
                await cluster.client().call(limit, timeout=0.1 if limit == "call" else 100)
            may_end.set()


@virtual
async def test_a_kill_hits_a_slow_thread():
    app, may_end, ends = fdn.App(), threading.Event(), []

    @app.task
    def charge() -> None:
        ends.append(may_end.wait(60))

    async with Cluster(1, app=app) as cluster:
        await cluster.client().submit(charge)
        await asyncio.sleep(0.3)
        cluster.kill(0)
        await asyncio.sleep(0.01)
        may_end.set()
    assert not ends


@virtual
async def test_a_quick_thread_takes_no_virtual_time(monkeypatch):
    monkeypatch.setattr("fdn.testing.clock._SLOW_S", 60)
    app, loop = fdn.App(), asyncio.get_running_loop()

    @app.service("work", threads=1)
    def work() -> None:
        time.sleep(0.05)

    async with Cluster(1, app=app) as cluster:
        began = loop.time()
        await cluster[0].call("work", timeout=0.01)
        assert loop.time() == began


@pytest.mark.parametrize(("verb", "off"), [("advance", []), ("skip", []), ("skip", ["real_time_in_test"])])
def test_a_long_wait_in_real_time_gets_a_warning(verb, off, caplog):
    async def wait():
        async with Cluster(1, strict=True, warnings_off=off) as cluster:
            await getattr(cluster, verb)(0.01)
            assert not of_tests(caplog)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(getattr(cluster, verb)("1h"), 0.01)

    asyncio.run(wait())
    assert of_tests(caplog) == ([] if off else ["real_time_in_test"])


@virtual
async def test_the_clock_waits_for_a_wrapped_future_of_a_thread():
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        await asyncio.wait_for(asyncio.wrap_future(pool.submit(time.sleep, 0.05)), 30)
    await asyncio.sleep(86_400)


@virtual
async def test_the_clock_waits_for_the_threads_of_aiosqlite_and_anyio(monkeypatch):
    aiosqlite, to_thread = pytest.importorskip("aiosqlite"), pytest.importorskip("anyio.to_thread")
    monkeypatch.setattr(aiosqlite.core.LOG, "debug", lambda *_: time.sleep(0.02))  # slows each job of its thread
    async with asyncio.timeout(30), aiosqlite.connect(":memory:") as database:
        await database.execute("select 1")
        await to_thread.run_sync(time.sleep, 0.05)
    await asyncio.sleep(86_400)


@virtual
async def test_skip_charges_no_processor_time_for_a_running_task():
    app, selector = fdn.App(), asyncio.get_running_loop()._virtual_selector

    @app.task(timeout=60)
    async def hang() -> None:
        await asyncio.sleep(10**6)

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(hang)
        budget = selector.cpu_deadline
        await cluster.skip("1d")
        assert await run.status() == "failed"
        assert selector.cpu_deadline > budget


@virtual
async def test_skip_runs_the_retries_and_the_retention_of_a_stream():
    app, runs = fdn.App(), []
    app.stream("orders", ["orders.>"], keep="1h")

    @app.subscribe("orders.new", durable="billing", retries=3, backoff="20s")
    async def fail(order: int) -> None:
        runs.append(order)
        raise OSError

    async with Cluster(1, app=app) as cluster:
        await cluster[0].publish("orders.old", 1)
        await cluster[0].publish("orders.new", 1)
        await cluster.skip("7d")
        assert len(runs) == 4
        assert [it async for it in cluster[0].replay("orders.old")] == []
