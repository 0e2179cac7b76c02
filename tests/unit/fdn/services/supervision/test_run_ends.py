"""A child's run stops in order, and its tasks, subscriptions and services end with it."""

import asyncio
import os
import subprocess
import sys
import threading
import time

import pytest

import fdn
from fdn.testing import Cluster, until, virtual
from fdn.transports.task_start import child_run_var
from tests.unit.fdn.services.supervision.test_supervision import Crew, kinds


async def forever():
    await asyncio.Event().wait()


@pytest.mark.parametrize("ending", ["raises", "returns"])
@virtual
async def test_each_run_starts_its_subscriptions_and_services_afresh(ending):
    app, read, handled = fdn.App("a"), [], []

    @app.child
    async def child(node: fdn.Node, me: fdn.ChildContext):
        async def who():
            return me.run

        node.serve("who", who)
        await asyncio.wait_for(node.subscribe("n", lambda number: handled.append(number)), 5)
        async for event in await node.subscribe("n", queue="g"):
            if event.payload < 0 and ending == "raises":
                raise KeyError
            if event.payload < 0:
                return
            read.append(event.payload)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        tree = await node.spawn(child)
        for numbers in ([], [-1], range(4)):
            for number in numbers:
                await node.publish("n", number)
            await cluster.advance(2)
        assert (read, handled, await node.call("who")) == ([0, 1, 2, 3], [-1, 0, 1, 2, 3], 2)
        await tree.stop()
        assert await node.publish("n", 9) == 0


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("face", ["node", "client"])
@pytest.mark.parametrize("ending", ["raises", "returns", "stops", "moves"])
@virtual
async def test_tasks_subscriptions_and_services_end_with_the_run(ending, face):
    app, log, must_end = fdn.App("a"), [], asyncio.Event()

    async def poll(depth: int):
        tasks = [asyncio.create_task(poll(depth - 1))] if depth else []
        try:
            await forever()
        finally:
            await asyncio.gather(asyncio.sleep(0.1), asyncio.sleep(0.2))  # a clean-up may start tasks
            log.append(f"poller {len(tasks)}")

    @app.child
    async def child(node: fdn.Node):
        if node.name == "n2":
            await forever()
        api = node if face == "node" else client
        if face == "node":
            node.serve("who", lambda: 1)
        else:
            await client.serve("who", lambda: 1)
        await api.subscribe("n", lambda number: log.append("handler"))
        await api.subscribe("n", lambda number: log.append("member"), queue="g")
        await api.subscribe("s.x", lambda number: log.append("durable"), durable="g")
        unread.append(await api.subscribe("n"))
        unread.append(asyncio.create_task(poll(1)))
        await must_end.wait()
        if ending == "raises":
            raise KeyError

    unread = []
    streams = {"s": {"subjects": ["s.>"], "copies": 1}}
    async with Cluster(2, app=app, streams=streams) as cluster, cluster.client() as client:
        node = cluster[0]
        tree = await node.spawn(fdn.Supervisor("t", fdn.Child(child, on="n1", restart="temporary")))
        await until(lambda: len(unread) == 2, "the child has started")
        assert await node.call("who") == 1
        if ending == "moves":
            await tree.change(fdn.Supervisor("t", fdn.Child(child, on="n2")))
        elif ending == "stops":
            await tree.stop()
        else:
            must_end.set()
        await cluster.advance(2)
        assert await node.publish("n", 1) == 0
        await node.publish("s.x", 1)
        await cluster.advance(2)
        assert sorted(log) == ["poller 0", "poller 1"]
        with pytest.raises((fdn.NotFound, fdn.Unreachable)):
            await node.call("who")
        async with await node.subscribe("s.x", durable="g") as kept:
            with await kept.next(5) as event:
                assert event.payload == 1


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("face", ["node", "client"])
@pytest.mark.parametrize("kind", ["plain", "async"])
@virtual
async def test_the_tasks_of_a_runs_own_handlers_end_with_it(kind, face):
    app, tasks = fdn.App("a"), []

    def start(number: int):
        tasks.append(asyncio.create_task(forever()))

    async def start_later(number: int):
        await asyncio.sleep(0.1)
        start(number)

    @app.child
    async def child(node: fdn.Node):
        api, handler = node if face == "node" else client, start if kind == "plain" else start_later
        node.serve("start", handler) if face == "node" else await client.serve("start", handler)
        await api.subscribe("n", handler)
        await api.subscribe("n", handler, concurrency=2 if kind == "async" else 1)
        await api.subscribe("s.x", handler, durable="g")
        await forever()

    streams = {"s": {"subjects": ["s.>"], "copies": 1}}
    async with Cluster(1, app=app, streams=streams) as cluster, cluster.client() as client:
        tree = await cluster[0].spawn(child)
        await cluster.advance(5)
        await cluster[0].call("start", 1)
        for subject in ("n", "s.x"):
            await cluster[0].publish(subject, 1)
        await cluster.advance(2)
        await tree.stop()
        assert [it.cancelled() for it in tasks] == [True] * 4


@virtual
async def test_tasks_from_threads_callbacks_and_the_task_class_end_with_the_run():
    app, started = fdn.App("a"), []

    async def poll():
        started.append(asyncio.current_task())
        await forever()

    @app.child
    async def child():
        loop = asyncio.get_running_loop()
        direct = asyncio.Task(poll())
        loop.call_soon(lambda: loop.create_task(poll()))
        await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(poll(), loop))
        await asyncio.wait([direct])

    async with Cluster(1, app=app) as cluster:
        tree = await cluster[0].spawn(child)
        await until(lambda: len(started) == 3, "the tasks run")
        await tree.stop()
        assert [it.cancelled() for it in started] == [True] * 3


@pytest.mark.parametrize("face", ["node", "client"])
@virtual
async def test_a_run_releases_its_holds_after_its_tasks_have_ended(face):
    app, log = fdn.App("a"), []

    async def work():
        try:
            await forever()
        finally:
            await asyncio.sleep(2)
            log.append("cleaned")

    @app.child
    async def child(node: fdn.Node):
        api = node if face == "node" else client
        await api.queue("q").put(b"1")
        kept.extend([await it.acquire() for it in (api.lock("l"), api.semaphore("s", 1), api.queue("q"))])
        kept.append(asyncio.create_task(work()))
        await asyncio.sleep(1)
        raise KeyError

    kept = []
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        node = cluster[0]
        await node.spawn(child, restart="temporary")
        await until(lambda: kept, "the child holds all")
        async with node.lock("l", timeout=20), node.semaphore("s", 1), node.queue("q") as item:
            assert (log, item.value) == (["cleaned"], b"1")


@virtual
async def test_a_handler_can_stop_its_own_tree():
    app = fdn.App("a")

    @app.child
    async def child(node: fdn.Node):
        async def off():
            await node.children.tree("t").stop()
            return "ok"

        node.serve("off", off)
        await forever()

    async with Cluster(1, app=app) as cluster:
        tree = await cluster[0].spawn(child, name="t")
        await cluster.advance(2)
        assert await cluster[0].call("off", timeout=60) == "ok"
        assert [it.kind async for it in tree.monitor()] == ["stopped"]


@pytest.mark.long
@virtual
async def test_each_run_of_a_child_finds_the_trees_that_it_has_spawned():
    crew, names = Crew(), []

    @crew.app.child
    async def parent(node: fdn.Node):
        names.extend([(await node.spawn(crew.worker)).name for _ in range(2)])
        if len(names) < 10:
            raise KeyError
        await forever()

    async with Cluster(2, app=crew.app) as cluster:
        await cluster[0].spawn(fdn.Supervisor("t", fdn.Child(parent, count=2)))
        await cluster.advance(30)
        assert len({*names}) == 4 < len(names)


@virtual
async def test_a_service_of_fdn_does_not_belong_to_the_run_that_uses_it_first():
    app = fdn.App("a")

    @app.child
    async def child(node: fdn.Node):
        await node.eventual.map("m").put("a", "b")
        async with node.lock("l"):
            await node.kv.put("key", b"1")

    async with Cluster(1, app=app) as cluster:
        tree = await cluster[0].spawn(child, restart="temporary")
        assert [it.kind async for it in tree.monitor()] == ["returned"]
        services = cluster[0]._dispatcher._services
        assert [name for name, it in services.items() if it.fresh_context().get(child_run_var)] == []


@virtual
async def test_the_branches_of_a_failed_gather_end_before_the_next_run():
    app, log = fdn.App("a"), []

    async def poll(run):
        log.append(f"+{run}")
        try:
            await forever()
        finally:
            await asyncio.sleep(1)
            log.append(f"-{run}")

    async def fail(run):
        if run == 1:
            raise KeyError

    @app.child
    async def child(me: fdn.ChildContext):
        await asyncio.gather(poll(me.run), fail(me.run))

    async with Cluster(1, app=app) as cluster:
        await cluster[0].spawn(child)
        await cluster.advance(10)
        assert log == ["+1", "-1", "+2"]


@virtual
async def test_what_a_child_only_triggers_outlives_its_run():
    app, started, results = fdn.App("a"), {}, []

    def start(name):
        started[asyncio.create_task(forever())] = name

    @app.service("listen")
    async def listen(node: fdn.Node):
        start("service")
        await node.subscribe("n", lambda number: results.append("subscription"))

    app.service("plain")(lambda: start("plain service"))
    app.subscribe("plain")(lambda number: start("plain handler"))

    @app.subscribe("async")
    async def on_event(number: int):
        start("handler")

    @app.actor("counter")
    class Counter:
        async def touch(self):
            start("actor")

    @app.task
    async def slow():
        await asyncio.sleep(5)
        results.append("task")

    @app.child
    async def caller(node: fdn.Node):
        for _ in range(2):  # the second round takes the fast paths
            await node.call("listen" if not started else "plain")
            await node.call("plain")
            await node.publish("plain", 1)
            await node.publish("async", 1)
            await node.actor(Counter, "a").touch()
        await node.kv.put("key", b"1")
        async with node.lock("lock"):
            await node.submit(slow)
        raise KeyError

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        tree = await node.spawn(caller, restart="temporary")
        assert [it.reason async for it in tree.monitor()] == ["KeyError: "]
        await cluster.advance(30)
        await node.publish("n", 1)
        async with node.lock("lock"):
            assert (await node.kv.get("key")).value == b"1"
        await cluster.advance(1)
        assert sorted(results) == ["subscription", "task"]
        assert {*started.values()} == {"service", "plain service", "plain handler", "handler", "actor"}
        assert [name for task, name in started.items() if not task.cancel()] == []


@pytest.mark.parametrize(("work_s", "expected"), [(1, [0, 1, 2, 3]), (1000, ["cancelled"] * 2)])
@virtual
async def test_the_handlers_of_an_ended_run_finish_within_the_stop_timeout(work_s, expected):
    app, handled = fdn.App("a"), []

    async def slow(number: int):
        try:
            await asyncio.gather(asyncio.sleep(work_s))  # the branch is a task of the run
        except asyncio.CancelledError:
            handled.append("cancelled")
            raise
        handled.append(number)

    @app.child
    async def child(node: fdn.Node):
        node.serve("slow", slow)
        await node.subscribe("n", slow)
        await forever()

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        tree = await node.spawn(child)
        await cluster.advance(1)
        for number in range(3):
            await node.publish("n", number)
        await node.cast("slow", 3)
        await tree.stop(timeout=7)
        assert (sorted(handled), await kinds(node)) == (expected, [])


@virtual
async def test_a_drain_gives_the_handlers_of_a_child_its_whole_timeout():
    app, handled = fdn.App("a"), []

    async def slow(number: int):
        async with cluster[0].lock(f"l{number}"):
            await asyncio.gather(asyncio.sleep(8))
        handled.append(number)

    @app.child
    async def child(node: fdn.Node):
        node.serve("slow", slow)
        await node.subscribe("n", slow)
        await forever()

    async with Cluster(1, app=app, drain_timeout_s=20) as cluster:
        await cluster[0].spawn(child)
        await cluster.advance(1)
        await cluster[0].publish("n", 1)
        await cluster[0].cast("slow", 2)
        assert await cluster[0].drain()
        assert sorted(handled) == [1, 2]


@pytest.mark.long
def test_each_run_can_serve_a_name_that_has_worker_processes():
    app, is_replaced = fdn.App("a"), threading.Event()

    @app.child
    async def child(node: fdn.Node, me: fdn.ChildContext):
        run = me.run
        node.serve("who", lambda: run, processes=1)
        if await node.call("who", timeout=30) == 1:
            raise KeyError
        is_replaced.set()
        await forever()

    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=":temp:") as node:
        node.spawn(child)
        assert is_replaced.wait(30)
        assert node.call("who") == 2


@virtual
async def test_the_durable_event_at_which_a_child_raises_comes_again(tmp_path):
    app, seen = fdn.App("a"), []

    @app.child
    async def child(node: fdn.Node):
        events = await node.subscribe("s.x", durable="g")
        seen.append(events)
        async for event in events:
            seen.append(event.payload)
            if len(seen) == 2:
                raise KeyError

    async with Cluster(1, app=app, data_dir=tmp_path, streams={"s": {"subjects": ["s.>"], "copies": 1}}) as cluster:
        await cluster[0].spawn(child)
        await cluster.advance(3)
        await cluster[0].publish("s.x", 1)
        await cluster.advance(5)
        assert (seen[1::2], seen[0].failed, seen[0].closed) == ([1, 1], 1, True)


@pytest.mark.parametrize("place", ["function", "task"])
@virtual
async def test_a_child_that_ignores_its_cancellation_is_a_problem_until_it_ends(place):
    app, released = fdn.App("a"), asyncio.Event()

    @app.child
    async def deaf():
        await (ignore() if place == "function" else asyncio.shield(ignore()))

    async def ignore():
        while not released.is_set():
            try:
                await released.wait()
            except asyncio.CancelledError:
                continue

    async with Cluster(1, app=app) as cluster:
        tree = await cluster[0].spawn(deaf, name="t")
        await cluster.advance(1)
        await tree.stop()
        found = await kinds(cluster[0])
        released.set()
        await cluster.advance(10)
        assert (found, await kinds(cluster[0])) == (["child_not_stopped:t/deaf@n1"], [])


@pytest.mark.long
def test_a_thread_that_outlives_its_run_is_a_problem():
    app, began, released = fdn.App("a"), threading.Event(), threading.Event()

    @app.child
    async def child():
        await asyncio.to_thread(lambda: began.set() or released.wait(30))

    with fdn.sync.Node(
        app, name="n1", bind="tcp://127.0.0.1:0", data_dir=":temp:", parts={"supervision": {"stop_timeout_s": 0.1}}
    ) as node:
        tree = node.spawn(child, name="t")
        assert began.wait(30)
        tree.stop()
        found = [it.id for it in node.problems.ls()]
        released.set()
    assert "child_not_stopped:t/child@n1" in found


_COMMITTING_PROGRAM = """
import asyncio, os, signal, time, fdn
app = fdn.App("a")

@app.child
async def committing():
    job = asyncio.get_running_loop().run_in_executor(None, time.sleep, 3)
    os.kill(os.getpid(), signal.SIGTERM)
    while not job.done():
        try:
            await asyncio.shield(job)
        except asyncio.CancelledError:
            pass
    print("committed")

@app.lifespan
async def spawning(node):
    await node.spawn(committing)
    yield

app.run(data_dir=":temp:", stop_timeout_s=0.5, parts={"supervision": {"stop_timeout_s": 0.1}})
"""


@pytest.mark.long
def test_the_process_waits_for_a_child_that_defers_its_cancellation():
    ended = subprocess.run([sys.executable, "-c", _COMMITTING_PROGRAM], capture_output=True, timeout=60, check=True)
    assert ended.stdout == b"committed\n"


@virtual
async def test_a_drain_stops_children_in_reverse_order_also_after_a_restart():
    crew = Crew()

    @crew.app.child
    async def producer():
        try:
            await forever()
        finally:
            await asyncio.sleep(1)
            crew.log.append("flushed")

    async with Cluster(1, app=crew.app) as cluster:
        await cluster[0].spawn(fdn.Supervisor("t", *crew.children("ab"), fdn.Child(producer, count=2)))
        await cluster.advance(1)
        await crew.end("a")
        crew.log.clear()
        assert await cluster[0].drain()
        assert crew.log == ["flushed", "flushed", "-b", "-a"]


@virtual
async def test_the_order_of_a_short_drain_leaves_each_child_its_time():
    app = fdn.App("a")

    @app.child
    async def child():
        try:
            await forever()
        finally:
            await asyncio.sleep(3)

    async with Cluster(1, app=app, drain_timeout_s=4) as cluster:
        await cluster[0].spawn(fdn.Supervisor("t", fdn.Supervisor("a", child), fdn.Supervisor("b", child)))
        await cluster.advance(1)
        assert await cluster[0].drain()


@pytest.mark.long
@pytest.mark.parametrize("stopped", ["tree", "node"])
def test_children_in_processes_start_in_order_and_clean_up_at_a_stop(stopped, tmp_path):
    app, found, is_last_running = fdn.App("a"), [], threading.Event()

    @app.service("hang")
    async def hang():
        await forever()

    @app.service("echo")
    async def echo(text: str):
        return text

    @app.child
    def sleeper(path: str):
        with open(path, "w") as file:
            file.write("row")
            time.sleep(60)

    @app.child
    def caller(path: str, node: fdn.sync.Node):
        with open(path, "w") as file:
            try:
                node.call("hang", timeout=60)
            finally:
                file.write(node.call("echo", "row"))

    @app.child(isolated=True)
    async def waiter(path: str):
        with open(path, "w") as file:  # noqa: ASYNC230
            file.write("row")
            await asyncio.Event().wait()

    @app.child
    async def last():
        found.extend(os.listdir(tmp_path))
        is_last_running.set()
        await forever()

    children = [fdn.Child(it, str(tmp_path / it.__name__)) for it in (sleeper, caller, waiter)]
    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=":temp:", drain_timeout_s=3) as node:
        tree = node.spawn(fdn.Supervisor("t", *children, last))
        assert is_last_running.wait(60)
        if stopped == "tree":
            tree.stop()
    assert {"sleeper", "caller"} <= {*found}
    assert [it.read_text() for it in tmp_path.iterdir()] == ["row"] * 3


@pytest.mark.long
def test_an_exit_with_status_0_is_a_return():
    app = fdn.App("a")

    @app.child
    def plain(status: int | None):
        sys.exit(status)

    @app.child(isolated=True)
    async def isolated(status: int | None):
        sys.exit(status)

    @app.child
    async def on_loop(status: int | None):
        sys.exit(status)

    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=":temp:") as node:
        for child in (plain, isolated, on_loop):
            trees = [node.spawn(child, status, restart="temporary") for status in (None, 0, 3)]
            assert [death.kind for tree in trees for death in tree.monitor()] == ["returned", "returned", "raised"]
