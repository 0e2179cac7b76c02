"""Watches beside a large key that is rewritten more often than the history has room for."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual

LARGE = bytes(1_000_000)
WRITES = 60  # the history holds 41 such values


async def versions(changes, count):
    async with contextlib.aclosing(changes):
        return [(await anext(changes)).now.version for _ in range(count)]


async def watchers(cluster):
    return [cluster[0], await cluster.start("worker", stateless=True), cluster.client(0)]


@virtual
async def test_a_watcher_that_keeps_up_misses_nothing():
    async with Cluster(1) as cluster:
        since = (await cluster[0].kv.put("other", b"")) + 1
        reading = [
            asyncio.create_task(versions(it.kv.watch("large", since=since), WRITES)) for it in await watchers(cluster)
        ]
        for _ in range(WRITES // 10):
            await asyncio.gather(*(cluster[0].kv.put("large", LARGE) for _ in range(10)))
            await asyncio.sleep(0.1)
        assert await asyncio.gather(*reading) == [list(range(1, WRITES + 1))] * 3


@virtual
async def test_a_late_watcher_loses_only_old_large_values_and_is_notified():
    async with Cluster(1) as cluster:
        since = await cluster[0].kv.put("small", b"1")
        for _ in range(WRITES):
            await cluster[0].kv.put("large", LARGE)
            await cluster[0].kv.put("small", b"2")
        for watcher in await watchers(cluster):
            assert await versions(watcher.kv.watch("small", since=since), WRITES + 1) == list(range(1, WRITES + 2))
            with pytest.raises(fdn.Compacted) as told:
                await anext(watcher.kv.watch("large", since=since))
            assert await versions(watcher.kv.watch("large", since=told.value.facts["oldest"]), 41) == list(
                range(20, 61)
            )


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("keys", "value"), [(30, LARGE), (2500, bytes(8000))], ids=["large values", "many keys"])
@virtual
async def test_a_watcher_gets_a_revision_that_exceeds_one_message(keys, value):
    async def read(watcher):
        async with contextlib.aclosing(watcher.kv.watch("big/", since=since)) as changes:
            found = [await anext(changes) for _ in range(keys + 1)]
        return [(it.key, it.before and it.before.value) for it in found]

    names = [f"big/{number:04}" for number in range(keys)]
    step = min(100, len(LARGE) // len(value))
    async with Cluster(1) as cluster:
        for first in range(0, keys, step):
            await cluster[0].kv.txn(then=[fdn.Put(name, value) for name in names[first : first + step]])
        since = (await cluster[0].kv.put("other", b"")) + 1
        reading = [asyncio.create_task(read(it)) for it in await watchers(cluster)]
        await cluster.advance(25)  # an idle watch of a node shares a poll with others
        await cluster[0].kv.delete("big/", prefix=True)
        await cluster[0].kv.put("big/later", b"")
        assert await asyncio.gather(*reading) == [[*((name, value) for name in names), ("big/later", None)]] * 3
