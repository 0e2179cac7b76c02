"""A block releases its own hold, wherever it ends."""

import asyncio
import concurrent.futures
import contextlib

import pytest

import fdn.sync
from fdn.testing import Cluster, virtual

# Each object admits two holders at once.
shared = pytest.mark.parametrize(
    "make",
    [
        lambda face: face.semaphore("blocks", 2),
        lambda face: face.rwlock("blocks").shared(),
        lambda face: face.queue("blocks"),
    ],
    ids=["semaphore", "rwlock", "queue"],
)
faces = pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])


async def dependency(thing):
    async with thing as hold:
        yield hold


@faces
@shared
@virtual
async def test_a_block_that_ends_in_another_task_releases_its_own_hold(is_client, make):
    async with Cluster(1) as cluster:
        thing = make(cluster.client() if is_client else cluster[0])
        for item in "ab":
            await cluster[0].queue("blocks").put(item)
        stack, generator = contextlib.AsyncExitStack(), dependency(thing)
        holds = [await asyncio.create_task(it) for it in (stack.enter_async_context(thing), anext(generator))]
        await anext(generator, None)
        assert [it.state for it in holds] == ["safe", "expired"]
        await stack.aclose()
        assert await thing.look() is None


@faces
@pytest.mark.parametrize("verb", ["lock", "election"])
@virtual
async def test_an_abandoned_generator_releases_its_hold(is_client, verb):
    async with Cluster(1) as cluster:
        thing = getattr(cluster.client() if is_client else cluster[0], verb)("blocks", timeout=5)
        async for _ in dependency(thing):
            break
        async with thing as hold:
            assert hold.state == "safe"


@faces
@shared
def test_a_block_that_ends_on_another_thread_releases_its_own_hold(agreeing, is_client, make):
    def blocking_dependency():
        with thing as hold:
            yield hold

    with fdn.sync.Client(agreeing.endpoint, timeout=30) as client, concurrent.futures.ThreadPoolExecutor(1) as pool:
        thing = make(client if is_client else agreeing)
        for item in "ab":
            agreeing.queue("blocks").put(item)
        first, second = blocking_dependency(), blocking_dependency()
        holds = [next(first), next(second)]
        next(first, None)
        assert [it.state for it in holds] == ["expired", "safe"]
        pool.submit(next, second, None).result(30)
        assert not getattr(thing.look(), "held", 0)


@faces
@virtual
async def test_one_task_takes_all_permits_and_several_items(is_client):
    async with Cluster(1) as cluster:
        face = cluster.client() if is_client else cluster[0]
        queue, semaphore = face.queue("blocks"), face.semaphore("blocks", 2)
        for item in "ab":
            await queue.put(item)
        async with queue as first, queue as second, semaphore, semaphore:
            with pytest.raises(fdn.BadRequest, match="would wait for itself"):
                await semaphore.__aenter__()
        assert (first.value, second.value, await queue.look(), await semaphore.look()) == (b"a", b"b", None, None)


@pytest.mark.parametrize("moment", ["after the grant", "before the release"])
def test_an_interrupted_blocking_caller_keeps_no_permit(agreeing, moment):
    semaphore = agreeing.semaphore("interrupted", 1)
    run, calls = semaphore._run, []

    def interrupted(make):
        calls.append(make)
        if moment == "before the release" and len(calls) == 2:
            raise KeyboardInterrupt
        result = run(make)
        if moment == "after the grant" and len(calls) == 1:
            raise KeyboardInterrupt
        return result

    semaphore._run = interrupted
    with pytest.raises(KeyboardInterrupt), semaphore:
        pass
    with semaphore.try_acquire():
        pass


@pytest.mark.parametrize("method", ["acquire", "try_acquire", "__aenter__"])
@virtual
async def test_a_stale_holder_of_a_shared_lock_object_does_not_act_under_the_next_hold(method):
    async with Cluster(1) as cluster, cluster.client() as client:
        lock, is_held, may_end = client.lock("job"), asyncio.Event(), asyncio.Event()
        is_lost = asyncio.Event()

        async def next_holder():
            await is_lost.wait()
            await getattr(lock, method)()
            is_held.set()
            await may_end.wait()
            await client.kv.put("report", "new", guard=lock)
            return await lock.release()

        await lock.acquire()
        successor = asyncio.create_task(next_holder())
        session = lock._acquisition.ticket.lease.session
        await client.call("fdn.session.close", {"session": session}, channel="coordination")
        assert await lock.wait_lost(20)
        is_lost.set()
        await is_held.wait()
        assert lock.state == "expired"
        with pytest.raises(fdn.Conflict):  # a child task works under its parent's hold
            await asyncio.create_task(client.kv.put("report", "stale", guard=lock))
        assert not await lock.release()
        may_end.set()
        assert await successor


@virtual
async def test_a_task_without_a_hold_uses_the_latest_hold_of_a_lock_object():
    async with Cluster(1) as cluster, cluster.client() as client:
        lock = client.lock("job")
        await lock.acquire()
        assert await asyncio.create_task(lock.release())
        await asyncio.create_task(lock.acquire())
        await client.kv.put("report", "new", guard=lock)
        assert await lock.release()


def test_threads_that_share_a_lock_object_guard_with_their_own_holds():
    with fdn.sync.Node(data_dir=":temp:") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
        lock = client.lock("job")

        def write(_):
            with lock as hold:
                client.kv.put("report", "new", guard=lock)
                return lock.token == hold.token

        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            assert all(pool.map(write, range(9)))


@virtual
async def test_a_lost_hold_stays_lost_when_another_task_sees_the_loss_and_acquires():
    async with Cluster(1) as cluster, cluster.client() as client:
        lock = client.lock("job")

        async def succeed():
            assert await lock.wait_lost()
            return await lock.acquire()

        await lock.acquire()
        successor = asyncio.create_task(succeed())
        await client.call(
            "fdn.session.close", {"session": lock._acquisition.ticket.lease.session}, channel="coordination"
        )
        hold = await successor
        with pytest.raises(fdn.Conflict):
            await client.kv.put("report", "stale", guard=lock)
        assert (await lock.release(), await hold.release()) == (False, True)


@faces
@virtual
async def test_the_hold_of_a_block_keeps_its_token_in_the_next_block(is_client):
    async with Cluster(1) as cluster:
        face = cluster.client() if is_client else cluster[0]
        lock = face.lock("job")
        async with lock as first:
            pass
        async with lock as second:
            assert first.token < second.token
            with pytest.raises(fdn.Conflict):
                await face.kv.put("report", "stale", guard=first)


@faces
@virtual
async def test_a_block_may_release_its_hold_early(is_client):
    async with Cluster(1) as cluster, (cluster.client() if is_client else cluster[0]).lock("job") as hold:
        assert await hold.release()


@pytest.mark.parametrize("before", ["release", "timeout", "try_acquire"])
@virtual
async def test_a_task_whose_attempt_has_ended_releases_no_other_hold(before):
    async with Cluster(1) as cluster, cluster.client() as client:
        lock = client.lock("job")
        if before == "release":
            await lock.acquire()
            assert await lock.release()
        hold = await asyncio.create_task(lock.acquire())
        if before == "timeout":
            with pytest.raises(fdn.DeadlineExceeded):
                await lock.acquire(1)
        elif before == "try_acquire":
            assert await lock.try_acquire() is None
        assert (await lock.release(), await hold.release()) == (False, True)
