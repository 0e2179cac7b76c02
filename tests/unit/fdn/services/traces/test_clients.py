"""Traces and stories name the clients that call, publish, serve and read."""

import asyncio
import subprocess
import sys

import pytest

import fdn
from fdn.services.streams.consumers.story import story
from fdn.testing import Cluster, virtual


async def request(node, name, **query):
    return await node.ask(node.name, f"fdn.trace.{name}", query)


async def told(cluster, key):
    await cluster.advance(1)
    rows = (await story(cluster[0]._port, key, "1h", 100))["entries"]
    return [
        (it["kind"], it["client"], it["caller"], it["error"].partition(":")[0] if it["error"] else it["note"])
        for it in rows
    ]


@pytest.mark.parametrize("worker_node", [0, 1])
@virtual
async def test_a_failed_call_names_its_clients_and_not_their_nodes(worker_node):
    async with Cluster(2, parts={"traces": {}}) as cluster:
        front, orders, stock = (
            cluster.client(at, name=name) for at, name in ((0, "front"), (worker_node, "o"), (1, "s"))
        )

        async def place() -> None:
            await orders.call("take")

        def take() -> None:
            raise LookupError

        await orders.serve("place", place)
        await stock.serve("take", take)
        with pytest.raises(fdn.RemoteError):
            await front.call("place")
        await cluster.advance(2)
        (kept,) = (await request(cluster[0], "ls"))["traces"]
        assert kept["clients"] == ["front", "o", "s"]
        spans = (await request(cluster[0], "get", trace_id=kept["trace_id"]))["spans"]
        assert [(it["depth"], it["target"], it["caller"], it["client"]) for it in spans] == [
            (0, "place", "front", "o"),
            (1, "take", "o", "s"),
        ]
        groups = (await request(cluster[0], "errors", target="take"))["groups"]
        assert [(it["nodes"], it["clients"]) for it in groups] == [([], ["s"])]


@virtual
async def test_a_story_tells_delivered_unheard_and_refused_events_apart():
    async with Cluster(2, parts={"traces": {}}) as cluster:
        front, meter = cluster.client(0, name="front"), cluster.client(1, name="meter")
        await meter.subscribe("usage.>", lambda event: None, payload=int)
        for key, subject, payload in (("a", "usage.acme", 1), ("b", "nobody", 1), ("c", "usage.acme", "text")):
            with fdn.headers({"request": key}):
                await front.publish(subject, payload)
        with fdn.headers({"request": "d"}):
            await cluster[0].publish("nobody")
        delivered = [("publish", "front", "front", "to 1 node(s)"), ("event", "meter", "front", "delivered")]
        assert await told(cluster, "a") == delivered
        assert await told(cluster, "b") == [("publish", "front", "front", "no subscriber")]
        assert await told(cluster, "c") == [*delivered, ("event", "meter", "front", "BadRequest")]
        assert await told(cluster, "d") == [("publish", "", "n1", "no subscriber")]
        assert await told(cluster, "unknown") == []


@virtual
async def test_what_a_clients_event_handler_calls_hangs_under_that_event():
    async with Cluster(2, parts={"traces": {}}) as cluster:
        front, meter = cluster.client(0, name="front"), cluster.client(1, name="meter")
        await front.serve("bill", lambda: None)

        async def on_usage(event):
            await meter.call("bill")

        await meter.subscribe("usage", on_usage)
        with fdn.trace() as span:
            await front.publish("usage", 1)
        await cluster.advance(1)
        spans = (await request(cluster[0], "get", trace_id=span.trace_id))["spans"]
        assert [(it["depth"], it["target"], it["caller"], it["client"]) for it in spans] == [
            (0, "usage", "front", "meter"),
            (1, "bill", "meter", "front"),
        ]


@virtual
async def test_a_search_finds_each_event_of_a_burst_in_a_long_ring():
    async with Cluster(1) as cluster:
        front, meter = cluster.client(0, name="front"), cluster.client(0, name="meter")
        await meter.subscribe("usage.*", lambda event: None)
        await meter.serve("bill", lambda: None)
        traces = []
        for number in range(50):
            with fdn.trace() as span:
                await front.publish(f"usage.{number}", number)
                traces.append(span.trace_id)
        for _ in range(100):  # their spans fill several blocks of the index
            await front.call("bill")
        for number in (49, 20, 20):
            spans = (await request(cluster[0], "get", trace_id=traces[number]))["spans"]
            assert [(it["target"], it["caller"], it["client"]) for it in spans] == [
                (f"usage.{number}", "front", "meter")
            ]


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_healthy_long_stream_is_not_slow(is_client):
    async def tokens():
        for number in range(5):
            await asyncio.sleep(1)
            yield number

    async def nap() -> None:
        await asyncio.sleep(1)

    async with Cluster(2, parts={"traces": {}}) as cluster:
        caller, server = (cluster.client(at) if is_client else cluster[at] for at in (0, 1))
        for handler in (tokens, nap):
            serving = server.serve(handler.__name__, handler)
            if is_client:
                await serving
        await cluster.settle()
        assert len([it async for it in caller.stream("tokens")]) == 5
        await caller.call("nap")
        await cluster.advance(2)
        assert [it["target"] for it in (await request(cluster[0], "ls", only="slow"))["traces"]] == ["nap"]


# The SDK runs in a process of its own: importing it changes every later node of a process.
PROGRAM = """
import sys
import fdn, fdn.testing
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

out, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(export.SimpleSpanProcessor(out))
trace.set_tracer_provider(provider)
span = trace.get_tracer("t").start_as_current_span

@fdn.testing.virtual
async def main(nodes_export, at):
    async with fdn.testing.Cluster(2, parts={"traces": {"opentelemetry": nodes_export}}) as cluster:
        front, worker = cluster.client(0, name="front"), cluster.client(at, name="worker")

        async def order() -> None:
            with span("check"):
                await worker.call("stock")
                await worker.publish("done")

        def stock() -> None:
            with span("sql"):
                pass

        def done(event) -> None:
            with span("mail"):
                pass

        await worker.serve("order", order)
        await worker.serve("stock", stock)
        await worker.serve("log", lambda: None)
        await worker.subscribe("done", done)
        with span("web"):
            await front.call("order")
            await front.cast("log")
        await cluster.advance(1)
    finished = out.get_finished_spans()
    out.clear()
    names = {it.context.span_id: it.name for it in finished}
    assert len(names) == len(finished), [it.name for it in finished]
    got = {
        it.name: (it.parent and names[it.parent.span_id], *map(it.attributes.get, ("fdn.client", "fdn.caller")))
        for it in finished
    }
    assert got == {
        "web": (None, None, None),
        "order": ("web", "worker", "front"),
        "log": ("web", "worker", "front"),
        "check": ("order", None, None),
        "stock": ("check", "worker", "worker"),
        "sql": ("stock", None, None),
        "done": ("check", "worker", None),
        "mail": ("done", None, None),
    }, (nodes_export, at, got)

for nodes_export in (False, True):
    for at in (0, 1):
        main(nodes_export, at)
"""


@pytest.mark.long
def test_a_clients_handlers_leave_no_hole_in_an_exported_trace_and_no_span_twice():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, "")
