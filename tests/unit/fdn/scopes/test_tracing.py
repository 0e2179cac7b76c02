import asyncio
import concurrent.futures
import multiprocessing
import threading

import pytest

import fdn
from fdn.scopes.context import current_scope
from fdn.testing import Cluster, until, virtual

TRACE, ROOT = "a1" * 16, "b2" * 8
PARENT, STATE = f"00-{TRACE}-{ROOT}-03", "ot=th:8, shop=a b"


def tree(spans):
    """Each span's name, with the name of its parent."""
    assert {(span.trace_id, span.flags, span.tracestate) for span in spans.values()} == {(TRACE, 3, STATE)}
    names = {ROOT: "root"} | {span.span_id: name for name, span in spans.items()}
    return {name: names[span.parent_id] for name, span in spans.items()}


def test_a_call_over_four_services_forms_a_tree():
    """`order` calls `stock` (on a thread) and `payment` (served by a client) at once; both call on through a client."""
    spans, observed, left, both = {}, set(), [], threading.Barrier(2, timeout=30)
    front, back, mailed = fdn.App(), fdn.App(), threading.Event()

    class Spans(fdn.Observer):
        def begin(self, activity, target, envelope):
            if activity == "call.in":
                observed.add(fdn.current_span())

    def step(name):
        spans[name] = fdn.current_span()
        both.wait()
        client.call("ledger", name, timeout=1000)

    @front.service("order")
    async def order(node: fdn.Node):
        spans["order"] = fdn.current_span()
        await asyncio.gather(node.call("stock", timeout=1000), node.call("payment", timeout=1000))
        await node.publish("ordered")

    @back.service("stock", threads=1)
    def stock():
        step("stock")

    @front.service("ledger")
    def ledger(name: str, context: fdn.Context):
        spans[f"ledger of {name}"] = fdn.current_span()
        left.append(context.remaining_s())

    def mail(event):
        spans["mail"] = fdn.current_span()
        mailed.set()

    with (
        fdn.sync.Node(front, name="n1", observers=[Spans()]) as one,
        fdn.sync.Node(back, name="n2", join=[one.endpoint], observers=[Spans()]) as two,
        fdn.sync.Client(two.endpoint, timeout=30) as client,
    ):
        client.serve("payment", lambda: step("payment"))
        client.subscribe("ordered", mail)
        with fdn.trace(PARENT, STATE):
            client.call("order", timeout=40)
        assert mailed.wait(30)
    assert tree(spans) == {
        "order": "root",
        "stock": "order",
        "payment": "order",
        "ledger of stock": "stock",
        "ledger of payment": "payment",
        "mail": "order",
    }
    assert observed == set(spans.values()) - {spans["mail"]}
    assert max(left) < 41, "the first caller's deadline bounds every hop"


@virtual
async def test_every_kind_of_message_is_a_child_of_its_sender():
    spans, app = {}, fdn.App()

    @app.service("note")
    def note(name: str, context: fdn.Context):
        spans[name] = fdn.current_span()
        assert context.parent_id == spans[name].parent_id

    app.subscribe("news")(note)
    async with Cluster() as cluster:
        await cluster.start("n1", app)
        node = await cluster.start()
        events = await cluster[0].subscribe("read")
        await cluster.settle()
        with fdn.trace(PARENT, STATE):
            await node.call("note", "call")
            await anext(node.stream("note", "stream"))
            await node.publish("read")
            for delivery in (None, "at_least_once"):
                await node.cast("note", f"cast {delivery}", delivery=delivery)
                await node.publish("news", f"event {delivery}", delivery=delivery)
        event = await anext(events)
        assert (event.traceparent, event.tracestate) == (PARENT, STATE)
        await until(lambda: len(spans) == 6)
        assert set(tree(spans).values()) == {"root"}
        await node.call("note", "call")
        await anext(node.stream("note", "stream"))
        assert {(spans[name].parent_id, spans[name].flags) for name in ("call", "stream")} == {("", 0)}


@pytest.mark.parametrize(
    ("header", "joins"),
    [
        (f" {PARENT}\t", True),
        (f"01{PARENT[2:]}-more", True),
        (f"{PARENT}-more", False),
        (f"ff{PARENT[2:]}", False),
        (PARENT.upper(), False),
        (PARENT.replace(ROOT, "0" * 16), False),
        (PARENT.replace(TRACE, "0" * 32), False),
        ("", False),
        (None, False),
    ],
)
def test_an_invalid_header_starts_a_new_trace(header, joins):
    with fdn.trace(header, STATE) as span:
        assert span == fdn.current_span()
        assert (span.traceparent == PARENT, span.tracestate) == (joins, STATE if joins else "")
    assert fdn.current_span() is None


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("kind", ["thread", "spawn", "fork"])
@virtual
async def test_trace_and_deadline_reach_a_pool_and_do_not_stay_there(kind):
    loop = asyncio.get_running_loop()
    async with Cluster(1):
        with (
            concurrent.futures.ThreadPoolExecutor(1)
            if kind == "thread"
            else concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(kind))
        ) as pool:
            with fdn.trace(PARENT, STATE), fdn.deadline(30), fdn.headers({"tenant": "a"}):
                assert await loop.run_in_executor(pool, current_scope) == current_scope()
                assert await loop.run_in_executor(None, current_scope) == current_scope()
                assert pool.submit(fdn.carry(current_scope)).result(30) == current_scope()
                with pytest.raises(RuntimeError, match="StopIteration"):
                    await loop.run_in_executor(pool, next, iter(()))
            assert await loop.run_in_executor(pool, current_scope) is None


@pytest.mark.parametrize("state", ["a", "A=1", "a=b=c", "a=", ",".join(f"k{number}=1" for number in range(33))])
def test_an_invalid_tracestate_is_not_passed_on(state):
    with fdn.trace(PARENT, state) as span:
        assert (span.traceparent, span.tracestate) == (PARENT, "")
