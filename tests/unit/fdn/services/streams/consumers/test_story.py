import asyncio

from fdn.services.streams.consumers.story import _ordered, story
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ordering, refuse


@virtual
async def test_a_key_finds_its_events_and_what_they_caused_on_all_nodes():
    async with ordering(2) as cluster:
        n1, n2 = cluster.nodes

        async def bill(order):
            await asyncio.sleep(0.1)
            await n2.publish("orders.seen")
            await asyncio.sleep(0.1)
            await n2.call("charge", 5)

        n1.serve("charge", refuse)
        n2.serve("look", lambda: None)
        await n2.subscribe("orders.new", bill, durable="billing", retries=0)
        await n2.subscribe("mail", lambda: None)
        await cluster.settle()
        for order in ("4711", "4712"):
            await n1.publish("orders.new", {"order": order})
            await cluster.advance(1)
            await n1.call("look", headers={"order": order})
            await cluster.advance(1)
            await n1.publish("mail", headers={"order": order})
        rows = (await story(n1._port, "4711", "1h", 100))["entries"]
        assert [(it["kind"], it["target"], it["node"], bool(it["error"])) for it in rows] == [
            ("stored", "orders.new", "n1", False),
            ("event", "orders.new", "n2", True),
            ("stored", "orders.seen", "n2", False),
            ("call", "charge", "n1", True),
            ("dead", "orders.new", "n2", True),
            ("call", "look", "n2", False),
            ("event", "mail", "n2", False),
        ]
        by_trace = await story(n2._port, rows[0]["trace_id"], "1h", 4)
        assert (by_trace["entries"], by_trace["truncated"]) == (rows[1:5], True)


def test_a_slow_clock_does_not_put_an_effect_before_its_cause():
    chain = [(10, "call", "a", ""), (9, "stored", None, "a"), (8, "event", "b", "a"), (7, "call", "c", "b")]
    rows = [dict(zip(("at", "kind", "span_id", "parent_id"), each, strict=True), target="x") for each in chain]
    assert _ordered(rows[::-1]) == rows
