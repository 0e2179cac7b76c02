import asyncio

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import collect, ordering, refuse


@pytest.mark.long
@virtual
async def test_keys_stay_in_order_and_nothing_runs_twice_when_the_leader_dies():
    seen, busy = [], set()

    async def bill(key: int, number: int, context: fdn.Context):
        assert key not in busy
        busy.add(key)
        await asyncio.sleep(0.1)
        busy.remove(key)
        if number % 7 == 0 and not context.redelivered:
            refuse(number)
        seen.append((key, number))

    async with ordering(3, [{"key": n % 3, "number": n} for n in range(60)]) as cluster:
        await cluster.advance(15)  # all nodes vote
        leader = (await cluster[0].streams.info("orders")).leader
        others = [node for node in cluster.nodes if node.name != leader]
        options = {"durable": "billing", "retries": 1, "concurrency": 2, "ordered_by": "key"}
        consumers = [await node.subscribe("orders.>", bill, **options) for node in others]
        await cluster.advance(1.05)
        assert 0 < len(seen) < 30
        cluster.kill(leader)
        await cluster.advance(20)
        assert sorted(seen, key=lambda it: it[0]) == sorted((n % 3, n) for n in range(60))
        assert all(it.handled and not it.problem for it in consumers)
        assert sum(it.failed for it in consumers) == 9


@virtual
async def test_a_consumer_makes_progress_with_a_leader_slower_than_its_first_timeout():
    async with ordering(events=[1]) as cluster:
        part, seen = await cluster[0]._parts.load("consumers"), []
        ask = part.port.send_request

        async def ask_slowly(request, timeout_s=None):
            answer = await ask(request, timeout_s)
            if request.NAME.endswith("pull"):
                await asyncio.sleep(min(12, timeout_s))
                if timeout_s < 12:
                    raise fdn.DeadlineExceeded("overloaded")
            return answer

        part.port.send_request = ask_slowly
        subscription = await cluster[0].subscribe("orders.>", collect(seen), durable="billing")
        await cluster.advance(11)
        assert subscription.problem == "overloaded"
        await cluster.advance(24)  # one slow answer, and its confirmation
        assert (seen, subscription.problem) == ([1], "")
