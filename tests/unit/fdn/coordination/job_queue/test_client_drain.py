"""A client's drain ends its loops over job queues, and waits for their items."""

import asyncio
import signal
import threading

import pytest

import fdn.sync
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize("drains", ["at the start", "when idle", "at work", "in the body", "in a helper"])
@virtual
async def test_a_drain_ends_a_loop_after_its_item(drains, is_batched):
    async with Cluster(1) as cluster, cluster.client() as client:
        queue, done = client.queue("scans"), []

        async def work():
            async for taken in queue.batches(1) if is_batched else queue:
                async with taken:
                    if drains.startswith("in "):
                        await (client.drain() if drains == "in the body" else asyncio.create_task(client.drain()))
                    await asyncio.sleep(8)
                    done.append(1)

        has_items = drains not in ("at the start", "when idle")
        for _ in range(2 * has_items):
            await queue.put("scan")
        worker, other = asyncio.create_task(work()), asyncio.create_task(client.queue("other").acquire(60))
        await asyncio.sleep(0 if drains == "at the start" else 1)
        if not drains.startswith("in "):
            await client.drain()
            assert len(done) == has_items
        await asyncio.wait_for(worker, 9 if drains.startswith("in ") else 1)
        await queue.put("later")
        await client.queue("other").put("kept")
        async with await other, queue as item:
            assert (len(done), item.attempt) == (has_items, 1)


@pytest.mark.timeout(120)
@pytest.mark.parametrize("is_idle", [False, True])
def test_a_signal_handlers_drain_ends_a_blocking_loop(is_idle):
    with fdn.sync.Node(data_dir=":temp:") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
        queue, done = client.queue("scans"), []

        def interrupt():
            while not ((shown := node.queue("scans").look()) and shown.waiting):
                pass
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

        former = signal.signal(signal.SIGUSR1, lambda *_: client.drain())
        try:
            if is_idle:
                threading.Thread(target=interrupt).start()
            else:
                queue.put("scan")
            for item in queue:
                with item:
                    signal.raise_signal(signal.SIGUSR1)
                    done.append(item.value)
        finally:
            signal.signal(signal.SIGUSR1, former)
        assert (done, queue.size()) == ([] if is_idle else [b"scan"], 0)
