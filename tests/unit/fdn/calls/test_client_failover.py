"""Calls leave a serving client that hangs or dies for another instance."""

import asyncio

import pytest

from fdn.testing import Cluster, virtual


@virtual
async def test_callers_avoid_a_silent_client_once_a_later_instance_serves():
    async with Cluster(2) as cluster:
        old = cluster.client(1)
        await old.serve("who", lambda: "old")
        cluster.cut(old, 1)
        cluster.cut(old, 0)
        await cluster.advance(3)
        await cluster.client(0).serve("who", lambda: "new")
        await cluster.advance(1)
        assert {await cluster[number % 2].call("who") for number in range(8)} == {"new"}


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_calls_that_a_departed_client_has_not_begun_go_to_another_instance(is_client):
    begun = asyncio.Event()

    async def hang() -> None:
        begun.set()
        await asyncio.Event().wait()

    async with Cluster(2) as cluster:
        doomed = cluster.client(1)
        await doomed.serve("who", hang, concurrency=1)
        await cluster.client(0).serve("who", lambda: "survivor")
        caller = cluster.client(0) if is_client else cluster[0]
        calls = [asyncio.create_task(caller.call("who", timeout=30)) for _ in range(20)]
        await begun.wait()
        closing = asyncio.create_task(doomed.close())  # it waits 10 s for the hung handler
        for _ in range(40):  # some are sent before their node learns of the withdrawal
            calls.append(asyncio.create_task(caller.call("who", timeout=30)))
            await asyncio.sleep(0.0002)
        await closing
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert results.count("survivor") == len(calls) - 1


@virtual
async def test_streams_that_a_departed_client_has_not_begun_go_to_another_instance():
    begun = asyncio.Event()

    async def hang() -> None:
        begun.set()
        await asyncio.Event().wait()

    async with Cluster(2) as cluster:
        doomed = cluster.client(1)
        await doomed.serve("who", hang, concurrency=1)
        await cluster.client(0).serve("who", lambda: "survivor")
        reads = [asyncio.ensure_future(anext(cluster[0].stream("who", timeout=30))) for _ in range(20)]
        await begun.wait()
        await doomed.close()
        assert (await asyncio.gather(*reads, return_exceptions=True)).count("survivor") == len(reads) - 1
