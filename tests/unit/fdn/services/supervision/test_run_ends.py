"""A child's run stops in order, and a later run replaces its subscriptions and services."""

import asyncio
import os
import subprocess
import sys
import threading
import time

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.supervision.test_supervision import Crew, kinds


async def forever():
    await asyncio.Event().wait()


@pytest.mark.parametrize("ending", ["raises", "returns"])
@virtual
async def test_a_run_replaces_the_subscriptions_and_services_of_an_earlier_run(ending):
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


@virtual
async def test_what_a_program_caches_across_runs_outlasts_them(caplog):
    app, cached, read, handled = fdn.App("a"), {}, [], []

    class Cache:
        async def on_change(self, number: int):
            handled.append(number)

        async def size(self):
            return len(handled)

    @app.child
    async def child(node: fdn.Node, me: fdn.ChildContext):
        await node.subscribe("n", Cache().on_change)  # each run is the first to need one more shared object
        if not cached:
            cached["events"] = await node.subscribe("n")
            cached["pool"] = asyncio.create_task(forever())
            node.serve("cache", Cache())
        async with await node.subscribe("n"):
            async for event in cached["events"]:
                read.append((me.run, event.payload))
                if event.payload < 0:
                    raise KeyError

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        tree = await node.spawn(child)
        for number in (-1, 1):
            await cluster.advance(10)
            await node.publish("n", number)
        await cluster.advance(1)
        await tree.stop()
        await node.publish("n", 2)
        await cluster.advance(10)
        assert (read, handled, await node.call("cache.size")) == ([(1, -1), (2, 1)], [-1, 1, 1, 2, 2], 5)
        assert "task_outlives_child" not in caplog.text
        cached["pool"].cancel()


@virtual
async def test_the_branches_of_a_failed_gather_finish_their_work():
    app, written = fdn.App("a"), []

    async def write(delay_s):
        await asyncio.sleep(delay_s)
        written.append(1 / delay_s)

    @app.child
    async def child():
        await asyncio.gather(write(0), write(1))

    async with Cluster(1, app=app) as cluster:
        await cluster[0].spawn(child, restart="temporary")
        await cluster.advance(5)
        assert written == [1]


@virtual
async def test_a_set_up_child_and_a_called_handler_leave_their_subscriptions_to_the_node():
    app, handled = fdn.App("a"), []

    @app.service("listen")
    async def listen(node: fdn.Node):
        await node.subscribe("n", lambda number: handled.append("service"))

    @app.child
    async def caller(node: fdn.Node):
        await node.call("listen")
        raise KeyError

    @app.child
    async def set_up(node: fdn.Node):
        await node.subscribe("n", lambda number: handled.append("set-up"))

    async with Cluster(1, app=app) as cluster:
        await cluster[0].spawn(caller, restart="temporary")
        await cluster[0].spawn(set_up, restart="transient")
        await cluster.advance(10)
        await cluster[0].publish("n", 1)
        await cluster.advance(1)
        assert sorted(handled) == ["service", "set-up"]


@virtual
async def test_replaced_handlers_finish_their_work_once():
    app, handled, must_fail = fdn.App("a"), [], asyncio.Event()

    @app.child
    async def child(node: fdn.Node):
        async def slow(number: int):
            await asyncio.sleep(2)
            handled.append(number)
            return number

        node.serve("slow", slow)
        await node.subscribe("n", slow)
        await must_fail.wait()
        must_fail.clear()
        raise KeyError

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        await node.spawn(child)
        await cluster.advance(1)
        for number in range(3):
            await node.publish("n", number)
        must_fail.set()
        assert await node.call("slow", 3) == 3
        await node.publish("n", 4)
        await cluster.advance(10)
        assert sorted(handled) == [0, 1, 2, 3, 4]


@pytest.mark.long
def test_a_run_replaces_a_service_that_has_worker_processes():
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


@virtual
async def test_a_task_that_runs_beside_its_successor_gets_a_warning(caplog):
    app, polling = fdn.App("a"), []

    async def poll():
        polling.append(asyncio.current_task())
        await forever()

    async def fail(run):
        if run == 1:
            raise KeyError

    @app.child
    async def child(me: fdn.ChildContext):
        await asyncio.gather(poll(), fail(me.run))

    async with Cluster(1, app=app) as cluster:
        await cluster[0].spawn(child)
        await cluster.advance(10)
        [warning] = [it for it in caplog.messages if "task_outlives_child" in it]
        assert "poll" in warning
        polling[0].cancel()


@virtual
async def test_a_child_that_ignores_its_cancellation_is_a_problem_until_it_ends():
    app, released = fdn.App("a"), asyncio.Event()

    @app.child
    async def deaf():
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


@pytest.mark.parametrize("cleans_up", [False, True])
@virtual
async def test_a_child_that_moves_and_leaves_a_service_or_handler_gets_a_warning(cleans_up, caplog):
    app = fdn.App("a")

    @app.child
    async def child(node: fdn.Node):
        node.serve("ids", lambda: 1)
        subscription = await node.subscribe("order", lambda number: None)
        try:
            await forever()
        finally:
            if cleans_up:
                await node.withdraw("ids")
                await subscription.close()

    async with Cluster(2, app=app) as cluster:
        tree = await cluster[0].spawn(fdn.Supervisor("t", fdn.Child(child, on="n1")))
        await cluster.advance(2)
        await tree.change(fdn.Supervisor("t", fdn.Child(child, on="n2")))
        await cluster.advance(12)
        await tree.stop()
        await cluster.advance(12)
        found = [it for it in caplog.messages if "child_left_behind" in it]
        assert len(found) == (not cleans_up)
        assert all("the service ids, the subscription to order" in it and "n2" in it for it in found)
