"""A client's acquire that gives up before the reply has named its claim costs the item no try."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("resets", [False, True], ids=["timeout", "reset"])
@virtual
async def test_an_acquire_that_a_slow_disk_outlasts_costs_no_try(resets):
    async with Cluster(1) as cluster:
        client = cluster.client()
        queue = client.queue("jobs", ttl=60, tries=0)
        attempts = []
        for step in range(40):
            await queue.put("job")
            cluster.slow_disk(0, 0.08)
            if resets:
                asyncio.get_running_loop().call_later(step * 0.01, cluster.disconnect, 0, client)
            with contextlib.suppress(fdn.DeadlineExceeded, fdn.NoQuorum, fdn.Unreachable):
                async with await queue.acquire(timeout=0.1) as item:
                    attempts.append(item.attempt)
            await cluster.advance(3)
            cluster.heal_disk(0)
            if item := await queue.try_acquire():
                attempts.append(item.attempt)
                await item.release()
        assert attempts == [1] * 40
