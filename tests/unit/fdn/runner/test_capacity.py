"""Overload and the limits of a whole node, in virtual time."""

import asyncio
import random

import pytest

import fdn
from fdn.testing import Cluster, virtual

WORK_S = 0.1


def busy_app(done: list[str], spread: float = 0.0) -> fdn.App:
    app, rng = fdn.App(), random.Random(1)

    async def work(what: str) -> None:
        await asyncio.sleep(WORK_S * rng.uniform(1 - spread, 1 + spread))
        done.append(what)

    app.service("work", concurrency=1)(work)

    @app.actor("hot")
    class Hot:
        state: int = 0

        async def work(self, what: str) -> None:
            await work(what)
            self.state += 1

    return app


def call(node: fdn.Node, kind: str, timeout_s: float) -> "asyncio.Future[object]":
    if kind == "actor":
        return asyncio.ensure_future(node.actor("hot", "a", timeout=timeout_s).work("call"))
    return asyncio.ensure_future(node.call("work", "call", timeout=timeout_s))


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize(("spread", "timeout_s"), [(0.0, 1.0), (0.9, 1.0), (0.0, 0.25)])
@pytest.mark.parametrize("kind", ["service", "actor"])
@virtual
async def test_twice_the_capacity_keeps_the_goodput_and_every_cast(kind: str, spread: float, timeout_s: float):
    done: list[str] = []
    async with Cluster(1, app=busy_app(done, spread)) as cluster:
        calls = []
        for number in range(400):
            calls.append(call(cluster[0], kind, timeout_s))
            if number % 100 == 99 and kind == "service":
                await cluster[0].cast("work", "cast")
            await asyncio.sleep(WORK_S / 2)
        ends = await asyncio.gather(*calls, return_exceptions=True)
        await cluster.advance(1)
    assert ends[100:].count(None) >= 0.9 * 150
    assert {type(it) for it in ends} == {type(None), fdn.DeadlineExceeded}
    assert done.count("cast") == (4 if kind == "service" else 0)


@virtual
async def test_a_caller_keeps_most_calls_that_would_be_refused_and_sends_one_that_can_wait():
    async with Cluster(1, app=busy_app([])) as cluster:
        caller, calls = await cluster.start("caller", fdn.App()), []
        await cluster.settle()
        for _ in range(400):
            calls.append(call(caller, "service", 1.0))
            await asyncio.sleep(WORK_S / 2)
        assert await call(caller, "service", 5.0) is None
        ends = await asyncio.gather(*calls, return_exceptions=True)
    refusers = [it.node for it in ends[100:] if it is not None]
    assert len(refusers) <= 300 - 0.9 * 150
    assert refusers.count("") > 0.8 * len(refusers)


@pytest.mark.parametrize("kind", ["service", "actor"])
@virtual
async def test_a_queue_that_misses_no_deadline_refuses_nothing(kind: str):
    async with Cluster(1, app=busy_app([])) as cluster:
        await call(cluster[0], kind, 5)
        tight = [call(cluster[0], kind, 0.05 + 1.06 * WORK_S * place) for place in range(1, 30)]
        assert await asyncio.gather(*tight) == [None] * 29


@pytest.mark.parametrize("kind", ["service", "actor"])
@virtual
async def test_calls_that_hang_get_no_healthy_call_refused(kind: str):
    app = fdn.App()

    @app.service("work")
    async def work(hangs: bool) -> None:
        await asyncio.sleep(3600 if hangs else WORK_S)

    @app.actor("cart")
    class Cart:
        async def work(self, hangs: bool) -> None:
            await work(hangs)

    async with Cluster(1, app=app) as cluster:
        for _ in range(12):
            ways = {
                "service": lambda key: cluster[0].call("work", key < 3, timeout=1),
                "actor": lambda key: cluster[0].actor("cart", key, timeout=1).work(key < 3),
            }
            ends = await asyncio.gather(*map(ways[kind], range(10)), return_exceptions=True)
            assert ends[3:] == [None] * 7


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("limit", [1, 3])
@virtual
async def test_the_nodes_limit_holds_for_all_names_and_waiting_parents_lend_their_slots(limit: int):
    app, running, levels = fdn.App(), [], []

    async def work() -> int:
        running.append(None)
        levels.append(len(running))
        await asyncio.sleep(1)
        running.pop()
        return 1

    for number in range(10):

        @app.task(name=f"leaf{number}")
        async def leaf() -> int:
            return await work()

    @app.task
    async def tree(depth: int, node: fdn.Node) -> int:
        runs = [await node.submit(tree, depth - 1) for _ in range(2)] if depth else []
        return sum(await asyncio.gather(*(run.result() for run in runs))) + await work()

    async def waiting_step(node: fdn.Node) -> int:
        return int(await (await node.submit("leaf0")).result())

    @app.workflow
    async def order(flow: fdn.Flow) -> int:
        return sum(await asyncio.gather(flow.step(work), flow.step(waiting_step), flow.child(tree, 1)))

    async with Cluster(1, app=app, parts={"tasks": {"concurrency": limit}}) as cluster:
        node = cluster[0]
        runs = [await node.submit(f"leaf{number % 10}") for number in range(20)]
        runs += [await node.submit(tree, 2), await node.submit(order)]
        assert [await run.result(timeout=60) for run in runs] == [1] * 20 + [7, 5]
    assert max(levels) == limit


@virtual
async def test_a_full_node_leaves_its_tasks_to_another_node():
    app = fdn.App()

    @app.task
    async def long() -> None:
        await asyncio.sleep(3600)

    @app.task
    async def short(context: fdn.Context) -> str:
        return context.node

    async with Cluster(1, app=app, parts={"tasks": {"concurrency": 1}}) as cluster:
        await cluster[0].submit(long)
        await cluster.advance(1)
        run = await cluster[0].submit(short)
        await cluster.advance(30)
        assert await run.status() == "waiting"
        assert not await cluster[0]._parts.problems("data")
        await cluster.start("n2")
        assert await run.result(timeout=30) == "n2"


@pytest.mark.parametrize(("own_s", "status"), [(0.5, "succeeded"), (1.5, "failed")])
@virtual
async def test_a_parents_timeout_pauses_while_it_waits_for_its_lent_slot(own_s: float, status: str):
    app = fdn.App()

    @app.task
    async def child() -> None:
        await asyncio.sleep(1)

    @app.task
    async def other() -> None:
        await asyncio.sleep(60)

    @app.task(timeout=2, retries=0)
    async def parent(node: fdn.Node) -> None:
        await (await node.submit(child)).result()
        await asyncio.sleep(own_s)

    async with Cluster(1, app=app, parts={"tasks": {"concurrency": 1}}) as cluster:
        run = await cluster[0].submit(parent)
        await cluster.advance(0.5)
        await cluster[0].submit(other)
        await cluster.advance(30)
        assert await run.status() == "running"
        await cluster.advance(60)
        assert await run.status() == status


@pytest.mark.parametrize("kind", ["actor", "service"])
@virtual
async def test_refusals_end_after_an_overload(kind):
    app = fdn.App()

    async def look(seconds: float) -> None:
        await asyncio.sleep(seconds)

    app.service("look", concurrency=1)(look)

    @app.actor("shelf")
    class Shelf:
        async def look(self, seconds: float) -> None:
            await look(seconds)

    async with Cluster(1, app=app) as cluster:

        async def failures(calls: int, seconds: float, timeout_s: float) -> int:
            def one():
                if kind == "actor":
                    return cluster[0].actor("shelf", "tea", timeout=timeout_s).look(seconds)
                return cluster[0].call("look", seconds, timeout=timeout_s)

            return sum(map(bool, await asyncio.gather(*(one() for _ in range(calls)), return_exceptions=True)))

        assert await failures(6, 2, 11) == 1
        await asyncio.sleep(2)
        assert await failures(1, 0.01, 1) == 0  # the only call always begins
        for second in range(12):
            failed = await failures(10, 0.01, 1)
            assert second < 8 or not failed
            await asyncio.sleep(1)
