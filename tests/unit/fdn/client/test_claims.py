"""A client's claims under faults."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.client.intercepting import intercept
from tests.unit.fdn.coordination.voters import leader_and, three_voters


@virtual
async def test_a_lease_lasts_while_it_is_renewed_and_expires_before_the_next_holder():
    async with Cluster(1) as cluster:
        client = cluster.client()
        hold = await client.semaphore("s", 1, ttl=3).acquire()
        await asyncio.sleep(10)
        successor = asyncio.create_task(cluster[0].semaphore("s", 1).acquire(timeout=30))
        intercept(client, lambda *_: fdn.Unreachable("cut"))
        assert [state async for state in hold.states()] == ["safe", "jeopardy", "expired"]
        assert not successor.done()
        await (await successor).release()


@virtual
async def test_a_waiter_whose_lease_ends_stands_in_line_anew():
    async with Cluster(1) as cluster:
        client, errors = cluster.client(), {"fdn.session.renew": fdn.NoQuorum("cut")}
        sent = intercept(client, lambda request, _: errors.get(request))
        async with cluster[0].lock("x"):
            lock = client.lock("x", ttl=2, timeout=30)
            waiting = asyncio.create_task(lock.acquire())
            await asyncio.sleep(3.5)
            errors.clear()
        assert await waiting
        assert await lock.release()
        assert [request for request, _ in sent].count("fdn.line.enter") > 1


@pytest.mark.parametrize("own", [KeyError(), None])
@virtual
async def test_a_failed_release_is_raised_unless_it_would_hide_the_error_of_the_block(own):
    async def work():
        async with client.lock("x"):
            if own:
                raise own

    async with Cluster(1) as cluster:
        client = cluster.client()
        intercept(client, lambda request, _: request == "fdn.line.leave" and fdn.NoQuorum("just then"))
        with pytest.raises(KeyError if own else fdn.NoQuorum, match="just then"):
            await work()


@virtual
async def test_a_release_outlasts_overload_and_ends_a_wait_of_the_same_object():
    async with Cluster(1) as cluster:
        client, refusals = cluster.client(), [fdn.Overloaded("busy")] * 2
        intercept(client, lambda request, _: request == "fdn.line.leave" and refusals and refusals.pop())
        async with client.lock("x"):
            lock = client.lock("x", timeout=60)
            waiting = asyncio.create_task(lock.acquire())
            await asyncio.sleep(1)
            assert not await lock.release()
            with pytest.raises(fdn.Conflict):
                await waiting
        assert (await lock.look(), refusals) == (None, [])


@virtual
async def test_observers_and_barriers_wait_with_long_polls():
    async def meet(face, seconds):
        async with face.barrier("b", 2):
            await asyncio.sleep(seconds)
            inside.remove(face)
        assert not inside

    async with Cluster(1) as cluster:
        client = cluster.client()
        sent = intercept(client, lambda request, payload: None)
        leaders = client.election("e").observe()
        assert await anext(leaders) is None
        following = asyncio.create_task(anext(leaders))
        await asyncio.sleep(9)
        assert len(sent) <= 3
        async with cluster[0].election("e", value="me"):
            assert (await following).value == b"me"
        assert await anext(leaders) is None
        inside = [client, cluster[0]]
        await asyncio.gather(meet(client, 0), meet(cluster[0], 2))


@pytest.mark.parametrize("role", ["leader", "voter"])
@virtual
async def test_a_short_lease_is_renewed_past_a_frozen_node(role):
    async with three_voters() as cluster:
        _, node = await leader_and(cluster, role)
        client = cluster.client(node)
        locks = [client.lock(f"job-{ttl}", ttl=ttl) for ttl in (3, 5, 7)]
        for lock in locks:
            await lock.acquire()
        await asyncio.sleep(1.5)
        cluster.pause(node)
        await asyncio.sleep(20)
        assert [lock.state for lock in locks] == ["safe"] * 3
        assert [await lock.release() for lock in locks] == [True] * 3
        cluster.resume(node)


@virtual
async def test_a_short_lease_of_an_isolated_client_expires():
    async with three_voters() as cluster:
        client = cluster.client()
        lock = client.lock("job", ttl=3)
        await lock.acquire()
        cluster.partition([client], cluster.nodes)
        assert await lock.wait_lost(4)
