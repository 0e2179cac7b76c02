"""A client keeps the session of an ended claim for its next claim."""

import asyncio

import msgspec
import pytest

import fdn
from fdn.client.session_lease import _IDLE_MAX
from fdn.consensus.machine import CloseSession, encode_command
from fdn.coordination.locks.claim_requests import ClaimRequests, _RemoveClaimPayload
from fdn.testing import Cluster, virtual

HOLDS = {
    "lock": lambda api: api.lock("it"),
    "read lock": lambda api: api.rwlock("it").shared(),
    "semaphore": lambda api: api.semaphore("it", 1),
    "election": lambda api: api.election("it"),
    "queue": lambda api: api.queue("it"),
}


def group(cluster):
    return cluster[0]._consensus.started_member.group


def sessions(cluster):
    """Return the open sessions of clients' claims."""
    return [it for it in group(cluster).machine.sessions if " pid " in it.owner]


async def use(claim):
    async with claim as hold:
        return hold.token


@pytest.mark.parametrize("kind", HOLDS)
@virtual
async def test_a_claim_takes_two_commits(kind):
    async with Cluster(1) as cluster, cluster.client() as client:
        for _ in range(3):
            await client.queue("it").put("item")
        tokens = [await use(HOLDS[kind](client))]
        for pause_s in 0, 10:
            await cluster.advance(pause_s)
            before = group(cluster).machine.index
            tokens.append(await use(HOLDS[kind](client)))
            assert group(cluster).machine.index - before == 2
        assert tokens == sorted(set(tokens))
        assert len(sessions(cluster)[0].answers) == 2


@virtual
async def test_a_short_hold_takes_two_requests():
    async with Cluster(1) as cluster, cluster.client() as client:
        await use(client.lock("it"))
        before = client._core.new_number()
        async with client.lock("it"):
            await asyncio.sleep(0.01)
        assert client._core.new_number() - before - 1 == 2


@virtual
async def test_a_refused_attempt_takes_one_commit():
    async with Cluster(1) as cluster, cluster.client() as client, cluster[0].lock("it"):
        assert await client.lock("it").try_acquire() is None
        before = group(cluster).machine.index
        assert await client.lock("it").try_acquire() is None
        assert group(cluster).machine.index - before == 1


@virtual
async def test_a_former_hold_has_no_power_over_the_next_one():
    async with Cluster(1) as cluster, cluster.client() as client:
        former = await client.lock("it").acquire()
        assert await asyncio.gather(former.release(), former.release()) == [True, True]
        async with client.lock("it") as first, client.lock("other") as second:
            assert len(sessions(cluster)) == 2
            assert former.state == "expired"
            assert not await former.release()
            with pytest.raises(fdn.Conflict):
                await client.kv.put("key", "stale", guard=former)
            await cluster.advance(60)
            assert first.state == second.state == "safe"


@virtual
async def test_the_cleanup_of_a_cancelled_release_spares_the_next_claim():
    async with Cluster(1) as cluster, cluster.client() as client:
        former = await client.lock("it").acquire()
        cluster.slow(client, 0, "100ms")
        first = asyncio.create_task(former.release())
        await asyncio.sleep(0.05)
        second = asyncio.create_task(former.release())
        await first
        second.cancel()
        async with client.lock("it") as hold:
            await cluster.advance(60)
            await client.kv.put("key", "", guard=hold)


@pytest.mark.parametrize("pause_s", [0, 4, 14, 60])
@pytest.mark.parametrize("ttl_s", [3, 15, 30])
@virtual
async def test_the_next_claim_has_its_own_ttl_from_its_start(pause_s, ttl_s):
    async with Cluster(1) as cluster:
        client = cluster.client()
        await use(client.lock("it", ttl=15))
        await cluster.advance(pause_s)
        hold = await client.lock("it", ttl=ttl_s).acquire()
        await client.close()
        await cluster.advance(0.9 * ttl_s)
        assert await cluster[0].lock("it").try_acquire() is None
        await cluster[0].lock("it").acquire(timeout=0.1 * ttl_s + 2)
        assert hold.state == "expired"


@pytest.mark.parametrize("pause_s", [0, 4])
@virtual
async def test_a_claim_replaces_an_idle_session_that_the_cluster_has_ended(pause_s):
    async with Cluster(1) as cluster, cluster.client() as client:
        await use(client.lock("it"))
        group(cluster).submit(encode_command(CloseSession(sessions(cluster)[0].handle)), bool)
        group(cluster).flush()
        await cluster.advance(pause_s + 0.1)
        assert not sessions(cluster)
        await use(client.lock("it", timeout=0))


@pytest.mark.parametrize(
    "make",
    [lambda api: api.lock("it", delay="1m"), lambda api: api.lock("it", ttl="1h"), lambda api: api.barrier("it", 1)],
    ids=["lock delay", "long ttl", "barrier"],
)
@virtual
async def test_some_claims_keep_no_session(make):
    async with Cluster(1) as cluster, cluster.client() as client:
        await use(client.lock("it"))
        idle = sessions(cluster)
        async with make(client):
            assert len(sessions(cluster)) == 2
        assert sessions(cluster) == idle


@pytest.mark.parametrize("end", ["close", "expiry"])
@virtual
async def test_idle_sessions_are_few_and_end(end):
    async with Cluster(1) as cluster:
        client = cluster.client()
        for hold in [await client.lock(f"lock-{it}").acquire() for it in range(_IDLE_MAX + 3)]:
            await hold.release()
        assert len(sessions(cluster)) == _IDLE_MAX
        await (client.close() if end == "close" else cluster.advance(20))
        assert not sessions(cluster)
        assert not client._background


@virtual
async def test_a_lock_with_an_idle_session_keeps_its_timeout_in_an_outage():
    async with Cluster(3) as cluster:
        client, now = cluster.client(0), asyncio.get_running_loop().time
        await use(client.lock("it"))
        for place in (1, 2):
            cluster.pause(place)
        began = now()
        with pytest.raises(fdn.Error):
            await use(client.lock("it", timeout=5))
        assert now() - began < 6  # virtual seconds


@virtual
async def test_a_withdrawal_ignores_the_record_of_an_earlier_claim_of_its_session():
    unanswered = asyncio.get_running_loop().create_future()
    unanswered.set_result(None)
    requests = object.__new__(ClaimRequests)
    requests._newest_claims = {7: (1, unanswered)}
    requests._execute = lambda *command: pytest.fail("the earlier claim's sequence number was sent again")
    request = msgspec.convert(
        {"kind": "queue", "name": "it", "claim": 0, "session": 7, "acknowledged": 3}, _RemoveClaimPayload
    )
    assert await requests._newest_number(request) == 0
