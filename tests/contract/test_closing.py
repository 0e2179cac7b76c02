"""Checks how `drain` and `close` treat the backlog, locks, other holds and ephemeral keys that a program has left."""

import asyncio
import contextlib

import pytest

from fdn.testing import Cluster, until, virtual
from tests.contract.differences import CLASSES
from tests.contract.stage import Scene, blocks, call, opened


@pytest.mark.parametrize("kind", CLASSES)
@virtual
async def test_close_ends_holds_and_ephemeral_keys(kind):
    async with Cluster(2) as cluster, opened(kind, cluster, cluster[1]) as api:
        observer = cluster[0]
        await call(kind, lambda: api.kv.put("present", "", ephemeral=True))
        permit = await call(kind, lambda: api.semaphore("left", 1).try_acquire())
        lock = await call(kind, lambda: api.lock("left").try_acquire())
        await call(kind, api.close)
        assert await observer.kv.get("present") is None
        fate = "is released"
        if await observer.lock("left").look():
            # A blocking client lives in real time, and the virtual clock must not run ahead of it.
            with asyncio.get_running_loop().hold_clock(real_speed=True) if blocks(kind) else contextlib.nullcontext():
                await until(lambda: lock.state == "expired" or api.connections > 1)
            fate = "expires with its lease"
            if api.connections > 1:
                fate = "stays held; the client reconnects"
                await call(kind, lock.release)
                await call(kind, permit.release)
        Scene(kind).differs("A `lock` that is held at `close`", fate)
        async with observer.lock("left", timeout=60), observer.semaphore("left", 1, timeout=60):
            assert (lock.state, permit.state) == ("expired", "expired")


@pytest.mark.parametrize("kind", CLASSES)
@pytest.mark.parametrize("end", ["drain", "close"])
@virtual
async def test_a_drain_and_a_close_finish_the_backlog_of_a_service(kind, end):
    async with Cluster(2) as cluster, opened(kind, cluster, cluster[1]) as api:
        handled = []

        def work(number: int) -> None:
            handled.append(number)

        if kind == "Node":
            api.serve("work", work)
        else:
            await call(kind, lambda: api.serve("work", work))
        await cluster.settle()
        for number in range(200):
            await cluster[0].cast("work", number)
        await call(kind, lambda: api.drain() if end == "drain" else api.close())
        assert sorted(handled) == list(range(200))
