"""A burst of writes or locks waits in its client. The limits of both sides are made small."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


async def put(client, number):
    await client.kv.put(f"k{number}", b"")


async def lock(client, number):
    async with client.lock(f"k{number}"):
        pass


@pytest.mark.parametrize("work", [put, lock])
@virtual
async def test_a_burst_gets_replies_or_stays_unsent_and_frees_its_slots(monkeypatch, work):
    monkeypatch.setattr("fdn.runtime.control.control_requests._HANDLERS_RUNNING_MAX", 32)
    monkeypatch.setattr("fdn.client.write_sessions._WRITES_MAX", 2)
    monkeypatch.setattr("fdn.client.session_lease._OPENINGS_MAX", 2)
    async with Cluster(1) as cluster:
        client = cluster.client()
        await work(client, 0)
        cluster.slow(client, 0, "100ms")
        burst = [asyncio.create_task(work(client, it)) for it in range(100)]
        await asyncio.sleep(0)
        burst.pop(2).cancel()
        burst.pop(0).cancel()
        ends = await asyncio.gather(*burst, return_exceptions=True)
        assert ends[:30] == [None] * 30
        assert {(type(it), "refused_early" in it.facts) for it in ends if it} == {(fdn.DeadlineExceeded, True)}
        await work(client, 100)
