"""A client's call to a handler of its own node passes the dispatcher once, and keeps the promises of other calls."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import fdn
from fdn.calls.loopback import Loopback
from fdn.calls.pending_calls import PendingCalls
from fdn.forwarding import call_gateway as gateway
from fdn.scopes.context import current_scope
from fdn.testing import Cluster, virtual
from tests.unit.fdn.calls.streaming import no_streams_left

RESULTS = [None, b"", b"bytes", {"a": [1.5]}, bytes(300_000)]


def plain(number: int) -> Any:
    return RESULTS[number]


async def awaited(number: int) -> Any:
    await asyncio.sleep(0)
    return RESULTS[number]


@pytest.mark.parametrize("handler", [plain, awaited])
@virtual
async def test_neither_the_call_nor_its_reply_is_routed_again(handler, monkeypatch):
    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("job", handler)
        assert [await client.call("job", it) for it in range(len(RESULTS))] == RESULTS
        with monkeypatch.context() as patch:
            patch.delattr(Loopback, "send")
            patch.delattr(PendingCalls, "on_reply")
            assert [await client.call("job", it) for it in range(len(RESULTS) - 1)] == RESULTS[:-1]
        assert cluster[0]._dispatcher.stats().services["job"].calls == 2 * len(RESULTS) - 1
        assert no_streams_left(cluster[0])


@pytest.mark.parametrize("handler", [plain, awaited])
@virtual
async def test_a_reply_waits_while_the_queue_of_its_client_is_full(handler, monkeypatch):
    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("job", handler)
        await client.call("job", 0)
        monkeypatch.setattr(gateway, "send_to_client", lambda *reply: False)
        assert [await client.call("job", it) for it in range(len(RESULTS))] == RESULTS
        await asyncio.sleep(0.1)
        assert no_streams_left(cluster[0])


@virtual
async def test_the_handler_has_the_deadline_of_its_client_and_its_node_as_the_caller():
    async def job(context: fdn.Context) -> tuple[str, float]:
        scope = current_scope()
        assert scope is not None
        return context.caller, scope.deadline_at - asyncio.get_running_loop().time()

    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("job", job)
        # The first call finds no route in the cache, and takes the general path.
        general, switched = [await client.call("job", timeout=7) for _ in range(2)]
        assert switched == [general[0], pytest.approx(7, abs=0.05)]


@virtual
async def test_a_handler_may_still_reply_with_a_stream():
    async def job(count: int) -> AsyncIterator[int]:
        for it in range(count):
            yield it

    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("job", job)
        for _ in range(2):
            assert [it async for it in client.stream("job", 500)] == [*range(500)]
