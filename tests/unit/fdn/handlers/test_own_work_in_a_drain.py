"""A draining node serves the calls of its own running work, and takes no new calls from others."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


def shop(results):
    app = fdn.App("shop")

    @app.service("price", capabilities=["cheap"])
    async def price(count: int) -> int:
        return 7 * count

    @app.service("note")
    async def note(values: list[int]) -> None:
        await asyncio.sleep(1)
        results.append(values)

    @app.actor("account", match="zone=eu")
    class Account:
        state: int = 7

        async def balance(self) -> int:
            return self.state

    @app.model("guess")
    class Guess:
        async def run(self, counts: list[int]) -> list[int]:
            return [7 * count for count in counts]

    @app.service("order")
    @app.subscribe("order")
    async def order(node: fdn.Node) -> None:
        await asyncio.sleep(3)
        values = [
            await node.call("price", 1),
            await node.call("price", 1, match="cheap", policy=fdn.Policy(retries=1)),
            await node.actor(Account, "a").balance(),
            await node.call("guess", 1),
            *[value async for value in node.map("price", [1])],
        ]
        await node.cast("note", values, delivery="at_least_once")

    @app.task
    async def task(node: fdn.Node) -> None:
        await order(node)

    @app.workflow
    async def workflow(flow: fdn.Flow) -> None:
        await flow.step(order)

    return app


@pytest.mark.parametrize(
    ("verb", "name"), [("cast", "order"), ("publish", "order"), ("submit", "task"), ("submit", "workflow")]
)
@virtual
async def test_running_work_uses_the_app_of_its_stopping_node(verb, name):
    results = []
    async with Cluster(1, app=shop(results), tags=("zone=eu",)) as cluster:
        await getattr(cluster[0], verb)(name)
        await asyncio.sleep(1)
        await cluster.stop(0)
    assert results == [[7] * 5]


@virtual
async def test_members_and_clients_are_refused_and_a_ready_instance_is_preferred():
    async with Cluster(2) as cluster, cluster.client(0, reconnect=False) as client:
        cluster[0].serve("where", lambda: "draining")
        await cluster[0].drain()
        for caller in (cluster[1], client):
            with pytest.raises(fdn.Unreachable, match="takes calls now"):
                await caller.call("where")
        assert await cluster[0].call("where") == "draining"
        cluster[1].serve("where", lambda: "ready")
        await asyncio.sleep(1)
        assert {await cluster[0].call("where") for _ in range(4)} == {"ready"}


@virtual
async def test_a_handler_that_outlasts_the_drain_finds_its_node_unreachable():
    app, errors = fdn.App("shop"), []

    @app.service("hang")
    async def hang(node: fdn.Node) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            try:
                await node.call("price")
            except fdn.Error as error:
                errors.append(type(error))

    async with Cluster(1, app=app, drain_timeout_s=1) as cluster:
        await cluster[0].cast("hang")
        await asyncio.sleep(1)
        await cluster.stop(0)
    assert errors == [fdn.Unreachable]
