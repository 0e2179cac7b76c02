"""A client's `close` finishes each release that has begun, and leaves a hold that is in use."""

import asyncio
import contextlib
import subprocess
import sys
import threading

import pytest

import fdn
from fdn.client.client_ticket import ClientTicket
from fdn.testing import Cluster, virtual

pytestmark = pytest.mark.timeout(60)
HOLDS = {
    "lock": lambda api: api.lock("it"),
    "lock with a delay": lambda api: api.lock("it", delay="1m"),
    "read lock": lambda api: api.rwlock("it").shared(),
    "semaphore": lambda api: api.semaphore("it", 1),
    "election": lambda api: api.election("it"),
    "queue": lambda api: api.queue("it"),
}


@contextlib.asynccontextmanager
async def cluster_and_client():
    (cluster := Cluster(1)).use_latencies()
    async with cluster:
        await cluster[0].queue("it").put("item")
        yield cluster, cluster.client()


async def assert_free(cluster, client, make, job):
    connections = client.connections
    shown = await make(cluster[0]).look()
    assert shown is None or not shown.holders
    await asyncio.gather(job, return_exceptions=True)
    await cluster.advance(1)
    assert client.connections == connections
    assert not client._background


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("kind", HOLDS)
@pytest.mark.parametrize("end", ["cancel", "cancel a group", "cancel with clean-up", "return", "cancel the release"])
@virtual
async def test_close_finishes_the_release_of_another_task(kind, end):
    holds, may_end = asyncio.Event(), asyncio.Event()

    async def work():
        async with HOLDS[kind](client):
            holds.set()
            try:
                await may_end.wait()
            finally:
                if end == "cancel with clean-up":
                    await asyncio.sleep(0.3)

    async def work_in_group():
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.wait_for(work(), 600))

    async with cluster_and_client() as (cluster, client):
        async with client:
            job = asyncio.create_task(work_in_group() if end == "cancel a group" else work())
            await holds.wait()
            if end in ("return", "cancel the release"):
                may_end.set()
                await asyncio.sleep(0)
            if end != "return":
                job.cancel()
        await assert_free(cluster, client, HOLDS[kind], job)
        assert job.cancelled() or job.result() is None


@virtual
async def test_close_returns_the_item_of_a_cancelled_loop():
    holds = asyncio.Event()

    async def work():
        async for _ in client.queue("it"):
            holds.set()
            await asyncio.Event().wait()

    async with cluster_and_client() as (cluster, client):
        async with client:
            job = asyncio.create_task(work())
            await holds.wait()
            job.cancel()
        await assert_free(cluster, client, HOLDS["queue"], job)
        assert await cluster[0].queue("it").size() == 1


@virtual
async def test_close_lets_a_failed_item_reach_its_dead_letter_queue():
    fails = asyncio.Event()

    async def work():
        async with client.queue("it", tries=1):
            fails.set()
            raise KeyError

    async with cluster_and_client() as (cluster, client):
        async with client:
            job = asyncio.create_task(work())
            await fails.wait()
        queue = cluster[0].queue("it")
        assert (await queue.look(), await queue.failed().size()) == (None, 1)
        with pytest.raises(KeyError):
            await job


@virtual
async def test_close_withdraws_a_cancelled_wait():
    async with cluster_and_client() as (cluster, client), cluster[0].lock("it"):
        async with client:
            job = asyncio.create_task(client.lock("it").acquire(timeout=600))
            await cluster.advance(1)
            job.cancel()
        assert not (await cluster[0].lock("it").look()).waiting


@pytest.mark.parametrize("ignores_cancellation", [False, True])
@virtual
async def test_a_hold_in_use_expires_with_its_lease(ignores_cancellation):
    holds = asyncio.Event()

    async def work():
        await client.lock("it").acquire()
        holds.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
        await asyncio.sleep(600)

    async with cluster_and_client() as (cluster, client):
        async with client:
            job = asyncio.create_task(work())
            await holds.wait()
            if ignores_cancellation:
                job.cancel()
        assert await cluster[0].lock("it").try_acquire() is None
        await cluster[0].lock("it").acquire(timeout=60)
        job.cancel()


@virtual
async def test_close_waits_for_a_release_no_longer_than_its_timeout():
    async with Cluster(3) as cluster:
        client = cluster.client(0)
        await (lock := client.lock("it", timeout="1h")).acquire()
        cluster.kill(1)
        cluster.kill(2)
        releasing = asyncio.create_task(lock.release())
        await asyncio.sleep(0)
        await asyncio.wait_for(client.close(), 3 * client.timeout)
        with pytest.raises(fdn.Error):
            await releasing


@pytest.mark.parametrize("kind", ["lock", "semaphore", "election"])
def test_a_blocking_close_finishes_the_release_of_another_thread(agreeing, kind, monkeypatch):
    begun, is_closing = threading.Event(), threading.Event()
    leave_queue = ClientTicket._leave_queue

    def leave_late(*arguments):
        begun.set()
        assert is_closing.wait(30)
        return leave_queue(*arguments)

    def on_close():
        is_closing.set()
        yield from ()

    def work():
        with HOLDS[kind](client):
            monkeypatch.setattr(ClientTicket, "_leave_queue", leave_late)

    with fdn.sync.Client(agreeing.endpoint) as client:
        (thread := threading.Thread(target=work)).start()
        assert begun.wait(30)
        client._operations.close_hooks[on_close] = on_close
    with fdn.sync.Client(agreeing.endpoint) as successor:
        assert HOLDS[kind](successor).look() is None
    thread.join()
    assert client.connections == 1


PROGRAM = """
import asyncio, sys, fdn

async def main(endpoint, end):
    leads = asyncio.Event()

    async def job():
        async with client.election(end):
            leads.set()
            await asyncio.sleep(60)

    client = fdn.Client(endpoint)
    task = asyncio.create_task(job())
    await leads.wait()
    if "cancel" in end:
        task.cancel()
    if "yield" in end:
        await asyncio.sleep(0)
    if "close" in end:
        await client.close()

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.long(keep_one_in=3)
@pytest.mark.slow
@pytest.mark.parametrize("end", ["cancel, close", "cancel, yield, close", "close", "cancel", "cancel, yield"])
def test_the_exit_prints_nothing(agreeing, end):
    command = [sys.executable, "-c", PROGRAM, agreeing.endpoint, end]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    with fdn.sync.Client(agreeing.endpoint) as successor:
        assert successor.election(end).leader() is None
