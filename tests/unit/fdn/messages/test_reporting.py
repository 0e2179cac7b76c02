import asyncio
import gc
import weakref

import pytest

from fdn.testing import Cluster, virtual


class Payload:
    pass


@pytest.mark.parametrize("verb", ["publish", "cast", "call"])
@virtual
async def test_each_kind_of_failure_is_logged_with_its_exception_and_a_flood_is_counted(caplog, verb):
    def work(order: dict) -> float:
        return order["total"] / order["items"]

    async def send(*orders):
        await asyncio.gather(*(getattr(node, verb)("work", order) for order in orders), return_exceptions=True)
        await asyncio.sleep(0.1)

    def logged():
        return [(it.exc_info[0].__name__, it.failed, it.exc_info[2] is not None) for it in caplog.records]

    async with Cluster(1) as cluster:
        node = cluster[0]
        node.serve("work", work)
        await node.subscribe("work", work)
        await send(*[{}] * 50, {"total": 5, "items": 0})
        assert logged() == [("KeyError", 1, True), ("ZeroDivisionError", 1, True)]
        await cluster.advance(1)
        assert logged()[2:] == [("KeyError", 49, False)]
        await send({}, {})
        await node.stop()
        assert logged()[3:] == [("KeyError", 2, False)]


@virtual
async def test_neither_the_limiter_nor_the_log_ring_keeps_a_frame(monkeypatch):
    def work() -> None:
        payload = Payload()
        payloads.append(weakref.ref(payload))
        raise KeyError("rum")

    monkeypatch.setattr("logging.root.handlers", [])  # pytest's handlers keep their records
    payloads = []
    async with Cluster(1) as cluster:
        cluster[0].serve("work", work)
        for _ in range(3):
            await cluster[0].cast("work")
        await asyncio.sleep(0.1)
        gc.collect()
        assert [each() for each in payloads] == [None] * 3
