"""An option that could have no effect is refused before the message leaves."""

from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_a_call_with_items_refuses_retries_and_another_channel():
    calls = []

    async def count(items: AsyncIterator[int]) -> int:
        calls.append(True)
        return len([item async for item in items])

    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("count", count)
        for caller in (cluster[0], client):
            with pytest.raises(fdn.BadRequest, match="retry= and items="):
                await caller.call("count", items=[1], retry=2)
        with pytest.raises(fdn.BadRequest, match="channel='coordination' and items="):
            await client.call("count", items=[1], channel="coordination")
        assert not calls
        assert [await it.call("count", items=[1], retry=0) for it in (cluster[0], client)] == [1, 1]


@virtual
async def test_a_subscription_refuses_a_payload_type_that_its_handler_lacks():
    def typed(number: int) -> None: ...

    async with Cluster(1) as cluster:
        await cluster[0].subscribe("a", typed, payload=int)
        with pytest.raises(fdn.ConfigError, match="has payload="):
            await cluster[0].subscribe("a", lambda number: None, payload=int)
