"""Forecasts, anomalies and advice of running nodes."""

import asyncio
import time

import pytest

import fdn
from fdn.services.foresight.requests import ListAdvice, ListAnomalies, ListForecasts
from fdn.testing import Cluster, virtual


async def rows(node, query, **options):
    found = query.read_reply(await node.ask(node.id, query.NAME, query.to_payload(), **options))
    assert not found.missing
    return found.rows


def shop(delay_s=0.001):
    app = fdn.App("shop")

    @app.service("mail", concurrency=2)
    class Mail:
        async def send(self, seconds: float = 0.0) -> None:
            await asyncio.sleep(seconds or delay_s)

    return app


async def send(cluster, seconds, per_s):
    for _ in range(seconds):
        await asyncio.gather(cluster.advance(1), *(cluster[0].cast("mail.send") for _ in range(per_s)))


@virtual
async def test_load_is_forecast_once_it_has_history_and_its_change_is_ranked_without_a_problem():
    async with Cluster(1, app=shop()) as cluster:
        node = cluster[0]
        assert not await rows(node, ListForecasts(("load",)))
        await send(cluster, 120, 3)
        [hour] = await rows(node, ListForecasts(("load", "MAIL")))
        assert (hour.median, hour.history_s, hour.needed_s) == (None, pytest.approx(120, abs=10), 7200)
        [near] = await rows(node, ListForecasts(("load",), ahead_s=20))
        assert (near.median, near.checked > 5) == (pytest.approx(3, rel=0.1), True)
        assert near.high >= near.median
        assert not await rows(node, ListAnomalies(("mail",)))
        await send(cluster, 50, 12)
        [moved] = await rows(node, ListAnomalies(("mail",)))
        assert (moved.signal, moved.detector) == ("load", "level")
        assert (moved.usual, moved.value) == pytest.approx((3, 12), rel=0.1)
        assert not [it for it in await node.problems.ls() if it.kind != "resource_full"]


@virtual
async def test_a_slow_instance_stands_out_beside_its_siblings():
    async with Cluster(2, app=shop()) as cluster:
        await cluster.start("slow", shop(0.05))
        await cluster.settle()
        for _ in range(60):
            await cluster[0].call("mail.send")
        found = await rows(cluster[0], ListAnomalies(("latency",)))
        assert [(it.subject, it.detector) for it in found] == [("mail@slow", "siblings")]


@virtual
async def test_an_equal_load_of_long_ago_does_not_single_out_the_instance_without_a_history():
    async with Cluster(0) as cluster:
        server = await cluster.start("server", shop())
        await server.metrics.query()  # starts its history, as a `data_dir` would
        worker = await cluster.start("worker", shop())
        await cluster.settle()
        for node in (server, worker):
            await node.cast_many(f"mail.send@{node.name}", [None] * 500)
        await cluster.advance(150)
        assert not [it for it in await rows(server, ListAnomalies(("load",))) if it.detector == "siblings"]
        # The first query has started the worker's history, so a minute later the two are compared.
        await cluster.advance(70)
        await worker.cast_many("mail.send@worker", [None] * 500)
        await cluster.advance(1)
        found = await rows(server, ListAnomalies(("load",)))
        assert [it.subject for it in found if it.detector == "siblings"] == ["mail@worker"]


@virtual
async def test_waiting_calls_and_a_hot_actor_get_advice():
    app = shop()

    @app.actor("cart")
    class Cart:
        async def add(self) -> None:
            await asyncio.sleep(0.2)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        await node.actor(Cart, "u7").add()
        assert not await rows(node, ListAdvice())
        calls = [node.call("mail.send", 0.3) for _ in range(20)] + [node.actor(Cart, "u7").add() for _ in range(20)]
        running = asyncio.gather(*calls)
        await cluster.advance(0.1)
        found = await rows(node, ListAdvice(watch_s=1))
        assert [(it.rule, it.subject) for it in found] == [("hot_key", "cart/u7"), ("too_few_workers", "mail")]
        await running


def test_the_line_that_blocks_the_loop_is_named():
    async def block():
        async with asyncio.timeout(120), fdn.Node(bind="tcp://127.0.0.1:0") as node:
            await rows(node, ListAdvice(watch_s=0.1, timeout_s=30), timeout=60)  # loads the part
            query = ListAdvice(("blocking_handler",), watch_s=1, timeout_s=30)
            asking = asyncio.ensure_future(rows(node, query, timeout=60))
            while not asking.done():
                time.sleep(0.06)  # noqa: ASYNC251 - the fault under test
                await asyncio.sleep(0.001)
            return await asking

    assert any("block (test_requests.py:" in it.change for it in asyncio.run(block()))
