"""Idle watches share one poll, and still see each change once and at once."""

import asyncio
import random

import pytest

from fdn.testing import Cluster, virtual

WATCHES = [("a", False), ("a", True), ("a/", True), ("b", False), ("c/1", True)]
KEYS = ["a", "ab", "a/1", "b", "b2", "c/12", "d"]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("trouble", ["none", "kills", "full polls"])
@virtual
async def test_idle_watches_miss_nothing(trouble, monkeypatch):
    if trouble == "full polls":
        monkeypatch.setattr("fdn.coordination.key_value.idle_watches._KEY_BYTES_MAX", 5)
    rng, seen, written = random.Random(trouble), {it: [] for it in WATCHES}, []
    async with Cluster(3, expect=3, preset="wan") as cluster:
        kv = (await cluster.start("worker", stateless=True)).kv
        await kv.put("founded", b"")

        async def follow(key, prefix):
            async for change in kv.watch(key, prefix=prefix):
                seen[key, prefix].append(change.key)

        following = [asyncio.create_task(follow(*it)) for it in WATCHES]
        for number in range(12):
            await cluster.advance(rng.choice([0.5, 10, 23]))
            if trouble == "kills" and number % 4 == 3:
                cluster.kill(number % 3)
                await cluster.recover()
            written.append(rng.choice(KEYS))
            await kv.put(written[-1], b"")
            await cluster.advance(1)
            assert seen == {(k, p): [it for it in written if it == k or (p and it.startswith(k))] for k, p in WATCHES}
        for task in following:
            task.cancel()
