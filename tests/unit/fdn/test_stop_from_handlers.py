"""A node's drain does not wait for the handler that stops the node."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("kind", ["event", "acknowledged event", "timer"])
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
            await cluster[0].publish("quit", delivery="at_most_once" if kind == "event" else "at_least_once")
        async with asyncio.timeout(5):
            await node.wait_stopped()
        assert done == ["work"]
        assert "dropped" not in caplog.text


@virtual
async def test_a_call_that_stops_its_node_gets_its_reply():
    app = fdn.App("robot")

    @app.service("quit")
    async def leave(node: fdn.Node) -> str:
        await node.stop()
        return "bye"

    async with Cluster(1) as cluster:
        node = await cluster.start("robot", app)
        async with asyncio.timeout(4):
            assert await cluster[0].call("quit") == "bye"
            await node.wait_stopped()


@virtual
async def test_a_call_that_stops_another_node_waits_for_the_stop():
    async with Cluster(2) as cluster:

        async def stop_other() -> str:
            await cluster[1].stop()
            return cluster[1]._state

        cluster[0].serve("stop", stop_other)
        assert await cluster[0].call("stop") == "stopped"
