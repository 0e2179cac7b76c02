"""A wait or release that fails in an outage leaves nothing behind, on a node and on a client."""

import asyncio
import contextlib
from typing import Any

import pytest

import fdn
from fdn.consensus.claims import RemoveClaim
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import three_voters

TTL_S = 600  # no lease ends during a test
FACES = pytest.mark.parametrize("face", ["node", "client"])
CLAIMS = {
    "lock": lambda api: api.lock("it", ttl=TTL_S),
    "semaphore": lambda api: api.semaphore("it", 1, ttl=TTL_S),
    "election": lambda api: api.election("it", ttl=TTL_S),
}


def api_of(cluster: Cluster, face: str) -> Any:
    client = cluster.client(cluster[0], name="c1")
    return cluster[0] if face == "node" else client


@contextlib.contextmanager
def outage(cluster: Cluster):
    """Cut the first node and its client off from the majority."""
    cluster.partition([cluster[0], "c1"], [cluster[1], cluster[2]])
    yield
    cluster.heal()


async def wait_for_line(handle: Any, held: int, waits: int) -> None:
    async with asyncio.timeout(30):
        while True:
            with contextlib.suppress(fdn.NoQuorum, fdn.DeadlineExceeded):
                line = await handle.look()
                if ((line.held, line.waits) if line else (0, 0)) == (held, waits):
                    return
            await asyncio.sleep(0.1)


@pytest.mark.long(keep_one_in=3)
@FACES
@pytest.mark.parametrize("has_entered", [True, False], ids=["waiting", "entering"])
@virtual
async def test_a_barrier_counts_a_retrying_participant_once(face, has_entered):
    async with three_voters() as cluster:
        api = api_of(cluster, face)
        barrier, other = (it.barrier("phase", 2, ttl=TTL_S) for it in (api, cluster[1]))
        async with api.lock("opens the lease", ttl=TTL_S):
            failing = asyncio.create_task(barrier.wait(timeout=2))
            if has_entered:
                await wait_for_line(other, 0, 1)
            with outage(cluster):
                with pytest.raises((fdn.NoQuorum, fdn.DeadlineExceeded)):
                    await failing
                retry = asyncio.create_task(barrier.wait(timeout=60))
                await asyncio.sleep(1)
            await asyncio.sleep(8)
            assert not retry.done()
            assert await other.wait() == await retry


@pytest.mark.long(keep_one_in=3)
@FACES
@pytest.mark.parametrize("kind", CLAIMS)
@virtual
async def test_a_failed_wait_does_not_take_what_becomes_free(face, kind):
    async with three_voters() as cluster:
        mine, theirs = CLAIMS[kind](api_of(cluster, face)), CLAIMS[kind](cluster[1])
        hold = await theirs.acquire()
        failing = asyncio.create_task(mine.acquire(timeout=2))
        await wait_for_line(theirs, 1, 1)
        with outage(cluster), pytest.raises((fdn.NoQuorum, fdn.DeadlineExceeded)):
            await failing
        await hold.release()
        await wait_for_line(theirs, 0, 0)


@FACES
@virtual
async def test_a_retry_does_not_wait_behind_a_failed_release(face):
    async with three_voters() as cluster:
        api = api_of(cluster, face)
        hold = await CLAIMS["semaphore"](api).acquire()
        with outage(cluster), pytest.raises((fdn.NoQuorum, fdn.DeadlineExceeded)):
            await hold.release()
        await until(lambda: len(cluster[0].reachable()) == 3, "the cut has healed")
        assert await CLAIMS["semaphore"](api).try_acquire()
        assert await hold.release()


@FACES
@virtual
async def test_an_item_goes_to_the_retry_of_a_failed_wait_at_no_cost(face):
    async with three_voters() as cluster:
        mine, theirs = (it.queue("jobs", ttl=TTL_S) for it in (api_of(cluster, face), cluster[1]))
        failing = asyncio.create_task(mine.acquire(timeout=2))
        await wait_for_line(theirs, 0, 1)
        with outage(cluster):
            with pytest.raises((fdn.NoQuorum, fdn.DeadlineExceeded)):
                await failing
            await theirs.put("item")
        hold = await mine.acquire(timeout=30)
        assert (hold.value, hold.attempt) == (b"item", 1)


@virtual
async def test_a_retry_does_not_wait_for_the_lock_delay_of_its_leftover():
    async with three_voters() as cluster:
        lock = api_of(cluster, "client").lock("it", ttl=6, delay=TTL_S)
        hold = await cluster[1].lock("it").acquire()
        failing = asyncio.create_task(lock.acquire(timeout=2))
        await wait_for_line(cluster[1].lock("it"), 1, 1)
        with outage(cluster):
            await hold.release()
            with pytest.raises((fdn.NoQuorum, fdn.DeadlineExceeded)):
                await failing
            await asyncio.sleep(15)
            assert (await cluster[1].lock("it").look()).holders[0].token < 0
        assert await lock.acquire(timeout=30)


@virtual
async def test_a_client_that_was_closed_in_the_outage_cleans_up_at_its_next_wait():
    async with three_voters() as cluster:
        client = api_of(cluster, "client")
        barrier = client.barrier("phase", 2, ttl=TTL_S)
        failing = asyncio.create_task(barrier.wait(timeout=2))
        await wait_for_line(barrier, 0, 1)
        cluster.partition(["c1"], cluster.nodes)
        with pytest.raises((fdn.Unreachable, fdn.DeadlineExceeded)):
            await failing
        await asyncio.sleep(15)  # the client gives its connection up, with the requests on it
        await client.close()
        cluster.heal()
        await wait_for_line(cluster[0].barrier("phase", 2), 0, 1)
        with pytest.raises(fdn.DeadlineExceeded, match=r"1 of 2 were there.*timeout="):
            await barrier.wait()


@virtual
async def test_leaving_a_clients_lost_lock_in_an_outage_raises_conflict():
    async with three_voters() as cluster:
        with pytest.raises(fdn.Conflict, match="lost"):  # noqa: PT012
            async with api_of(cluster, "client").lock("it", ttl=3) as lock:
                cluster.partition([cluster[0], "c1"], [cluster[1], cluster[2]])
                await lock.wait_lost()


@pytest.mark.parametrize(
    "read",
    [
        lambda client: client.quorum("space", ["n1", "n2", "n3"]).read("key"),
        lambda client: client.eventual.counter("hits").value(),
        lambda client: client.members(),
    ],
    ids=["quorum", "eventual", "members"],
)
@virtual
async def test_a_read_that_is_lost_with_its_node_goes_to_the_next_node(read):
    async with Cluster(3) as cluster:
        client = cluster.client(cluster[0], timeout=20)
        await client.ping()
        await asyncio.sleep(1)  # the client learns the members
        cluster.pause(cluster[0])
        reading = asyncio.create_task(read(client))
        await asyncio.sleep(0.1)
        cluster.kill(cluster[0])
        await reading


@virtual
async def test_a_session_outlasts_a_slow_release_although_no_renewal_has_met_a_hold(monkeypatch):
    async with Cluster(1) as cluster:
        bridge, lock = cluster[0]._bridge, cluster[0].lock("it", ttl=9)
        execute = bridge.execute

        def execute_late(operation, timeout_s):
            reply = asyncio.get_running_loop().create_future()

            def send():
                executed = execute(operation, timeout_s)
                executed.add_done_callback(lambda _: bridge._settle([(reply, executed.result())]))

            reply.get_loop().call_later(2.8 if isinstance(operation, RemoveClaim) else 0, send)
            return reply

        monkeypatch.setattr(bridge, "execute", execute_late)
        for _ in range(6):  # each renewal, one in 3 s, falls into a release
            async with lock:
                await asyncio.sleep(0.21)
