"""A waiter that is disconnected or dead is skipped, and keeps its place. A holder keeps its hold."""

import asyncio
import contextlib

import msgspec
import pytest

import fdn
from fdn.consensus.claims import AddClaim, ClaimKind
from fdn.consensus.machine import MachineLimits
from fdn.consensus.machine.machine import Machine
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import in_role, three_voters

LONG = {"ttl": 120.0, "timeout": 300.0}


@contextlib.asynccontextmanager
async def waiting(primitive):
    task = asyncio.ensure_future(primitive.__aenter__())
    await asyncio.sleep(1)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def disconnect(cluster, client):
    for node in cluster.nodes:
        cluster.disconnect(client, node)
        cluster.cut(client, node)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("role", ["leader", "voter"])
@pytest.mark.parametrize("restarts", [False, True])
@virtual
async def test_a_barrier_does_not_count_a_dead_member(role, restarts):
    async with three_voters() as cluster:
        victim = in_role(cluster, role)[0]
        living = next(it for it in cluster.nodes if it is not victim)
        async with waiting(victim.barrier("round", 2, party="worker", **LONG)):
            cluster.kill(victim)
            await (cluster.start(victim.name) if restarts else asyncio.sleep(0.2))
            with pytest.raises(fdn.DeadlineExceeded, match="1 of 2 were there, and 1 had disconnected"):
                await living.barrier("round", 2).wait(timeout=10)
            rounds = await asyncio.gather(*(living.barrier("round", 2, party=it).wait() for it in ("driver", "worker")))
            assert rounds[0] == rounds[1]


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("fault", ["none", "leader", "own node"])
@virtual
async def test_a_barrier_waits_for_a_disconnected_client_until_it_returns(fault):
    async with three_voters() as cluster:
        own, other = in_role(cluster, "voter")
        client = cluster.client(own)
        async with waiting(client.barrier("round", 2, **LONG)) as first:
            disconnect(cluster, client)
            if fault != "none":
                cluster.kill(own if fault == "own node" else in_role(cluster, "leader")[0])
            await asyncio.sleep(3)
            async with waiting(other.barrier("round", 2, **LONG)) as second:
                await asyncio.sleep(20)
                assert not second.done()
                cluster.heal()
                assert (await first).token == (await second).token


@virtual
async def test_an_arrival_finds_a_client_of_its_node_that_has_just_disconnected():
    async with Cluster(1) as cluster, cluster.client() as driver:
        worker = cluster.client()
        async with waiting(worker.barrier("round", 2, **LONG)):
            await asyncio.sleep(0.2)
            disconnect(cluster, worker)
            await asyncio.sleep(0.01)
            with pytest.raises(fdn.DeadlineExceeded, match="1 had disconnected"):
                await driver.barrier("round", 2).wait()
            cluster.heal()


@pytest.mark.parametrize("kind", ["lock", "election", "semaphore"])
@virtual
async def test_a_disconnected_waiter_is_skipped_and_keeps_its_place(kind):
    def of(owner):
        return getattr(owner, kind)("one", *([1] if kind == "semaphore" else []), **LONG)

    async with Cluster(1) as cluster:
        node, client = cluster[0], cluster.client()
        holder = await of(node).acquire()
        async with waiting(of(client)) as first, waiting(of(node)) as second, waiting(of(node)) as third:
            disconnect(cluster, client)
            await asyncio.sleep(2)
            await holder.release()
            await until(second.done, "the present waiter holds", 5)
            cluster.heal()
            await asyncio.sleep(15)
            await second.result().release()
            await until(first.done, "the returned waiter holds", 5)
            assert first.result().token > second.result().token
            disconnect(cluster, client)
            await asyncio.sleep(30)
            assert not third.done(), "a disconnected holder keeps its hold"
            cluster.heal()


@virtual
async def test_an_item_goes_to_a_consumer_that_lives():
    async with three_voters() as cluster:
        victim, living = in_role(cluster, "voter")
        async with waiting(victim.queue("jobs", **LONG)), waiting(living.queue("jobs", **LONG)) as taking:
            cluster.kill(victim)
            await asyncio.sleep(5)
            await living.queue("jobs").put("job")
            await until(taking.done, "the living consumer has the item", 5)
            await taking.result().release()


@virtual
async def test_living_waiters_keep_their_order_under_a_new_leader():
    async with three_voters() as cluster:
        one, two = in_role(cluster, "voter")
        holder = await one.lock("one", **LONG).acquire()
        async with waiting(cluster.client(two).lock("one", **LONG)) as first, waiting(one.lock("one", **LONG)):
            cluster.kill(in_role(cluster, "leader")[0])
            await holder.release()
            await until(first.done, "the first waiter holds", 5)


@virtual
async def test_a_dead_callers_countdown_counts():
    async with three_voters() as cluster:
        await cluster[1].latch("ready", 2).count_down()
        cluster.kill(1)
        await asyncio.sleep(30)
        assert await cluster[0].latch("ready", 2).count_down() == 0


@virtual
async def test_a_renewal_makes_a_waiter_present_that_never_polls():
    async with Cluster(1) as cluster:
        async with cluster.client() as client:
            session = await client.call("fdn.session.open", {"ttl_s": 60.0}, channel="coordination")
            enter = {"kind": "barrier", "name": "round", "size": 2, "session": session}
            await client.call("fdn.line.enter", enter, channel="coordination")
        await asyncio.sleep(10)
        async with waiting(cluster[0].barrier("round", 2, **LONG)) as second:
            assert not second.done()
            await cluster.client().call("fdn.session.renew", {"session": session}, channel="coordination")
            assert (await second).token


def test_a_snapshot_has_the_released_bytes_unless_a_waiter_is_absent():
    machine, loaded = Machine(MachineLimits()), Machine(MachineLimits())
    claim = machine.wait_queues.apply(AddClaim(ClaimKind.BARRIER, "round", 2), 7, 1)
    released = msgspec.msgpack.encode(["barrier", "round", 2, False, 0, [], [claim], [], 7, 2])
    assert b"".join(machine.dump()).endswith(released)
    machine.wait_queues.set_absent(ClaimKind.BARRIER, "round", [7], 8)
    loaded.load(machine.dump())
    assert [it.absent for it in loaded.wait_queues] == [[7]]
