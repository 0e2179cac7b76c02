import asyncio

from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ask, ordering, refuse


@virtual
async def test_a_position_with_a_gap_and_a_large_dead_letter_survive_a_kill():
    async def bill(order):
        if order == 1:
            await asyncio.Event().wait()
        if isinstance(order, bytes):
            refuse(order)

    async with ordering(events=[0, 1, 2, bytes(300_000)]) as cluster:
        await cluster[0].subscribe("orders.>", bill, durable="billing", retries=0, concurrency=2)
        await cluster.advance(1)
        cluster.kill(0)
        node = await cluster.start("n1")
        await cluster.advance(3)
        found = {it.name: it.value for it in (await node.metrics.query(by=[])).series}
        assert (found["fdn_consumer_lag_events"], found["fdn_consumer_dead_letters"]) == (1, 1)
        events = await node.subscribe("orders.>", durable="billing", retries=0)
        event = await events.next(1)
        event.mark_handled()
        assert (event.payload, event.attempt, await events.next(1)) == (1, 2, None)
        await ask(node, "dead.retry")
        assert (await events.next(1)).payload == bytes(300_000)
