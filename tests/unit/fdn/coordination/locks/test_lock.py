"""Locks from nodes of a cluster on a virtual clock."""

import asyncio

import pytest

from fdn.consensus.claims import RemoveClaim
from fdn.coordination.locks.claims import Hold
from fdn.errors import BadRequest, Conflict, DeadlineExceeded
from fdn.testing import Cluster, virtual
from tests.unit.fdn.coordination.voters import three_voters


@virtual
async def test_one_at_a_time_and_in_the_order_of_requests() -> None:
    async with three_voters() as cluster:
        entered: list[int] = []
        inside = 0

        async def work(number: int) -> None:
            nonlocal inside
            async with cluster[number % 3].lock("x", timeout=60.0):
                inside += 1
                assert inside == 1
                entered.append(number)
                await asyncio.sleep(0.1)
                inside -= 1

        tasks = []
        for number in range(9):
            tasks.append(asyncio.create_task(work(number)))
            await asyncio.sleep(0.02)  # so that their order is known
        await asyncio.gather(*tasks)
        assert entered == list(range(9))
        assert await cluster[0].lock("x").look() is None, "nothing is left behind"


@virtual
async def test_a_write_protected_by_a_lost_lock_is_not_applied() -> None:
    async with three_voters() as cluster:
        one, two = cluster[0], cluster[1]
        old = await one.lock("x", ttl=2.0).acquire()
        assert await two.lock("x").try_acquire() is None
        await one.kv.put("report", "one", guard=old)
        cluster.partition([0])
        states = [state async for state in old.states()]
        assert states == ["safe", "jeopardy", "expired"]
        assert await two.lock("x").try_acquire() is None, "told before anybody else can have it"
        new = await two.lock("x").acquire(timeout=10.0)
        assert new.token > old.token
        await two.kv.put("report", "two", guard=new)
        cluster.heal()
        with pytest.raises(Conflict, match="nobody holds lock 'x' with token"):
            await one.kv.put("report", "one again", guard=old, timeout=20.0)
        row = await two.kv.get("report")
        assert row is not None
        assert row.value == b"two"
        assert not await old.release()
        assert new.state == "safe"
        assert await new.release()


@virtual
async def test_leaving_the_block_reports_that_the_lock_was_lost() -> None:
    async with three_voters() as cluster:

        async def too_slow() -> None:
            async with cluster[0].lock("x", ttl=1.0):
                cluster.partition([0])
                async with cluster[1].lock("x", timeout=10.0):
                    pass
                cluster.heal()
                await asyncio.sleep(5.0)

        with pytest.raises(Conflict, match="was lost"):
            await too_slow()
        with pytest.raises(ValueError, match="mine"):
            async with cluster[0].lock("x"):
                raise ValueError("mine")


@virtual
async def test_a_waiter_that_gives_up_leaves_nothing_behind() -> None:
    async with three_voters() as cluster:
        held = await cluster[0].lock("x").acquire()
        with pytest.raises(DeadlineExceeded, match="n1 has it, 0 others wait"):
            await cluster[1].lock("x", timeout=1.0).acquire()
        waiting = [asyncio.create_task(cluster[place].lock("x", timeout=60.0).acquire()) for place in (1, 2)]
        await asyncio.sleep(0.5)
        waiting[0].cancel()
        just_asked = asyncio.create_task(cluster[1].lock("x").acquire())
        await asyncio.sleep(0)
        just_asked.cancel()
        await asyncio.gather(waiting[0], just_asked, return_exceptions=True)
        await held.release()
        last = await waiting[1]
        await asyncio.sleep(1.0)  # what was asked for just before is given back when it is answered
        line = await cluster[0].lock("x").look()
        assert line is not None
        assert (line.held, line.waits, [*line.owners.values()]) == (1, 0, ["n3"])
        await last.release()


@virtual
async def test_the_lock_of_a_node_that_died_is_free_after_its_time() -> None:
    async with three_voters() as cluster:
        await cluster[2].lock("x", ttl=3.0).acquire()
        cluster.kill(2)
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        await cluster[0].lock("x").acquire(timeout=30.0)
        assert 1.0 < loop.time() - began_at < 6.0


@virtual
async def test_a_lock_delay_keeps_others_out_for_longer() -> None:
    async with three_voters() as cluster:
        await cluster[2].lock("x", ttl=2.0, delay=10.0).acquire()
        cluster.kill(2)
        with pytest.raises(DeadlineExceeded):
            await cluster[0].lock("x").acquire(timeout=8.0)
        await cluster[0].lock("x").acquire(timeout=10.0)


@virtual
async def test_readers_share_and_writers_do_not() -> None:
    async with three_voters() as cluster:
        readers = [await node.rwlock("x").shared().acquire() for node in cluster.nodes]
        assert len({reader.token for reader in readers}) == 1
        writer = asyncio.create_task(cluster[0].rwlock("x").exclusive().acquire(timeout=10.0))
        await asyncio.sleep(0.2)
        assert await cluster[1].rwlock("x").shared().try_acquire() is None, "who comes after a writer waits for him"
        for reader in readers:
            assert not writer.done()
            await reader.release()
        assert (await writer).token > readers[0].token


@virtual
async def test_a_task_does_not_wait_for_itself() -> None:
    async with Cluster(1) as cluster:
        lock = cluster[0].rwlock("x")
        async with lock.shared():
            with pytest.raises(BadRequest, match="would wait for itself"):
                async with lock.exclusive():
                    pass


@virtual
async def test_an_operator_may_take_a_lock_away() -> None:
    async with Cluster(1) as cluster:
        held: Hold = await cluster[0].lock("x").acquire()
        lost = asyncio.create_task(held.wait_lost())
        await asyncio.sleep(0.2)
        line = await cluster[0].lock("x").look()
        assert line is not None
        assert not lost.done()
        await cluster[0]._claim_service.execute(RemoveClaim(line.kind, "x", line.holders[0].number))
        await lost
        assert held.state == "expired"
        with pytest.raises(Conflict, match="was lost"):
            await held.proclaim("still me")


@virtual
async def test_leaving_the_block_reports_a_lost_lock_without_a_majority_too() -> None:
    async with three_voters() as cluster:

        async def too_slow() -> None:
            async with cluster[0].lock("x", ttl=2.0):
                cluster.partition([0])
                await asyncio.sleep(10.0)

        with pytest.raises(Conflict, match="was lost"):
            await too_slow()


@virtual
async def test_a_timeout_does_not_claim_that_another_client_of_the_process_is_a_nested_hold() -> None:
    async with Cluster(1) as cluster, cluster.client() as holder, cluster.client() as waiter, holder.lock("job"):
        with pytest.raises(DeadlineExceeded, match=r"if one task or thread"):
            await waiter.lock("job").acquire(0.3)
