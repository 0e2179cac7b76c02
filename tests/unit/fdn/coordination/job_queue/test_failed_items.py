import contextlib

import pytest

from fdn.errors import BadRequest
from fdn.testing import Cluster, virtual


async def filled(node, name="jobs", **options):
    queue = node.queue(name, **options)
    for value in ("poison", "next"):
        await queue.put(value)
    return queue


async def fail(queue):
    with contextlib.suppress(ValueError):
        async with queue:
            raise ValueError("cannot run")


async def abandon(queue):
    await (await queue.try_acquire()).release(done=False)


@pytest.mark.parametrize("spoil", [fail, abandon])
@virtual
async def test_an_item_is_set_aside_after_its_tries_and_can_be_retried(spoil, caplog):
    async with Cluster(1) as cluster:
        queue = await filled(cluster[0])
        for _ in range(5):
            assert await queue.failed().size() == 0
            await spoil(queue)
        assert await queue.failed().size() == (spoil is fail)
        async with queue as item:
            assert item.value == b"next"
        assert "set aside in queue 'jobs.failed'" in caplog.text
        assert (await queue.size(), await queue.retry_failed(), await queue.failed().size()) == (0, 1, 0)
        async with queue as item:
            assert (item.value, item.attempt) == (b"poison", 1)


@virtual
async def test_an_item_that_cannot_be_moved_is_skipped_and_kept(monkeypatch, caplog):
    monkeypatch.setattr("fdn.coordination.job_queue.queue.dead_letter_queue", lambda name: "x" * 10_000)
    async with Cluster(1) as cluster:
        queue = await filled(cluster[0], tries=1)
        await fail(queue)
        async with queue as item:
            assert item.value == b"next"
        assert "It is skipped" in caplog.text
        async with cluster[0].queue("jobs", tries=0) as item:
            assert item.value == b"poison"
        with pytest.raises(BadRequest, match="tries=-1"):
            cluster[0].queue("jobs", tries=-1)
