"""A node's drain does not wait for the timer or the at-most-once event that stops the node."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


@pytest.mark.parametrize("kind", ["event", "timer"])
@virtual
async def test_a_handler_stops_its_node_promptly_and_other_work_finishes(kind, caplog):
    app, done = fdn.App("robot"), []

    async def leave(node: fdn.Node) -> None:
        await node.cast("work")
        await node.stop()
        done.append("resumed")

    @app.service("work")
    async def work() -> None:
        await asyncio.sleep(1)
        done.append("work")

    (app.every(1) if kind == "timer" else app.subscribe("quit"))(leave)
    async with Cluster(1) as cluster:
        node = await cluster.start("robot", app)
        if kind != "timer":
            await cluster[0].publish("quit")
        async with asyncio.timeout(5):
            await node.wait_stopped()
        assert done == ["work"]
        assert "dropped" not in caplog.text


@virtual
async def test_a_call_that_stops_its_node_cleans_up_after_the_other_work():
    app, done = fdn.App("robot"), []

    @app.service("quit")
    async def leave(node: fdn.Node) -> None:
        try:
            await node.stop()
        finally:
            done.append("clean-up")

    @app.service("work")
    async def work() -> None:
        await asyncio.sleep(1)
        done.append("work")

    async with Cluster(1) as cluster:
        node = await cluster.start("robot", app)
        await cluster[0].cast("work")
        await asyncio.gather(cluster[0].call("quit"), node.wait_stopped(), return_exceptions=True)
        assert done == ["work", "clean-up"]


@virtual
async def test_another_member_gets_the_acknowledged_event_whose_handler_stops_its_node():
    takers = []

    async def work(node: fdn.Node) -> None:
        takers.append(node)
        if len(takers) == 1:
            await node.stop()

    app = fdn.App("worker")
    app.subscribe("job", queue="workers")(work)
    async with Cluster(1) as cluster:
        workers = {await cluster.start(name, app) for name in "ab"}
        await cluster.settle()
        await cluster[0].publish("job", delivery="at_least_once")
        await until(lambda: set(takers) == workers, timeout_s=40)


@virtual
async def test_a_call_that_stops_another_node_waits_for_the_stop():
    async with Cluster(2) as cluster:

        async def stop_other() -> str:
            await cluster[1].stop()
            return cluster[1]._state

        cluster[0].serve("stop", stop_other)
        assert await cluster[0].call("stop") == "stopped"
