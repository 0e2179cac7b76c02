"""An error counts once, and a trace that is cut says so."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ON, ask


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(
    ("inner", "outer"), [({"timeout": 0.05}, {}), ({}, {"timeout": 0.05}), ({"target": "nobody"}, {}), ({}, {})]
)
@virtual
async def test_an_error_counts_once_however_many_services_it_passes(nodes, inner, outer):
    async def payments() -> None:
        await asyncio.sleep(0.5)
        raise KeyError("card")

    async def orders(node: fdn.Node) -> None:
        await node.call(inner.get("target", "payments"), timeout=inner.get("timeout"))

    async def front(node: fdn.Node) -> None:
        await node.call("orders", **outer)

    async with Cluster(nodes, **ON) as cluster:
        for number, handler in enumerate((payments, orders, front)):
            cluster[number % nodes].serve(handler.__name__, handler)
        await cluster.settle()
        for _ in range(5):
            with contextlib.suppress(fdn.Error):
                await cluster[0].call("front", timeout=60)
        await cluster.advance(1)
        assert [group["count"] for group in (await ask(cluster[0], "trace.errors"))["groups"]] == [5]


@pytest.mark.parametrize("pages", [20, 80])
@virtual
async def test_a_chain_of_events_is_whole_or_marked_as_truncated(pages):
    async def page(number: int) -> None:
        if number < pages:
            await cluster[0].publish(f"page.{number + 1}", number + 1)

    async with Cluster(1, parts={"traces": {"trace_spans_max": 30}}) as cluster:
        await cluster[0].subscribe("page.*", page)
        with fdn.trace() as span:
            await cluster[0].publish("page.1", 1)
        await cluster.advance(1)
        trace = await ask(cluster[0], "trace.get", trace_id=span.trace_id)
        assert (len(trace["spans"]), trace["truncated"]) == (min(pages, 30), pages > 30)
        assert f"page.{pages}" in [it["target"] for it in trace["spans"]]


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("target", ["slow", "front"])
@virtual
async def test_each_timeout_of_a_client_counts_once(nodes, target):
    async def slow() -> None:
        await asyncio.sleep(30)

    async def front(node: fdn.Node) -> None:
        await node.call("slow")

    async with Cluster(nodes, **ON) as cluster, cluster.client() as client:
        cluster[nodes - 1].serve("slow", slow)
        cluster[0].serve("front", front)
        await cluster.settle()
        for _ in range(5):
            with pytest.raises(fdn.DeadlineExceeded):
                await client.call(target, timeout=0.2)
        await cluster.advance(1)
        groups = (await ask(cluster[0], "trace.errors"))["groups"]
        assert [(it["type"], it["count"]) for it in groups] == [("DeadlineExceeded", 5)]
