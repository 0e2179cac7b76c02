"""What claims do when the cluster does not answer; all else is tested with what stands on them: locks and the like."""

import asyncio

import pytest

from fdn.consensus.claims import ClaimKind
from fdn.errors import BadRequest, DeadlineExceeded, NoQuorum
from fdn.scopes.context import deadline
from fdn.testing import virtual
from tests.unit.fdn.coordination.voters import three_voters


@virtual
async def test_without_a_majority_a_claim_names_the_missing_members_and_leaves_nothing() -> None:
    async with three_voters() as cluster:
        cluster.partition([0])
        with pytest.raises(NoQuorum, match="n2, n3 of the voters"):
            await cluster[0].lock("x").acquire(timeout=3.0)
        cluster.heal()
        await asyncio.sleep(20.0)
        assert await cluster[1]._claim_service.inspect(ClaimKind.LOCK) == ()


@virtual
async def test_a_wait_goes_on_over_a_change_of_leaders() -> None:
    async with three_voters() as cluster:
        held = await cluster[1].lock("x").acquire()
        waits = asyncio.create_task(cluster[2].lock("x").acquire(timeout=60.0))
        await asyncio.sleep(1.0)
        cluster.kill(0)  # which founded, and leads
        await asyncio.sleep(5.0)
        assert not waits.done()
        await held.release()
        assert (await waits).state == "safe"


@virtual
async def test_a_waiter_that_was_cut_off_rejoins_the_wait_queue() -> None:
    async with three_voters() as cluster:
        held = await cluster[1].lock("x").acquire()
        waits = asyncio.create_task(cluster[0].lock("x", ttl=2.0).acquire(timeout=60.0))
        await asyncio.sleep(1.0)
        cluster.partition([0])
        await asyncio.sleep(10.0)
        cluster.heal()
        await asyncio.sleep(5.0)
        await held.release()
        assert (await waits).state == "safe"


@virtual
async def test_deadlines_are_inherited() -> None:
    async with three_voters() as cluster:
        await cluster[1].lock("x").acquire()
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        with deadline(1.0), pytest.raises(DeadlineExceeded):
            await cluster[0].lock("x").acquire(timeout=30.0)
        assert loop.time() - began_at < 3.0
        with pytest.raises(BadRequest, match="timeout=-1"):
            await cluster[0].lock("x").acquire(timeout=-1)


@virtual
async def test_a_claim_lost_before_its_grant_arrived_is_not_handed_out() -> None:
    async with three_voters() as cluster:
        held = await cluster[1].lock("x").acquire()
        waits = asyncio.create_task(cluster[0].lock("x", ttl=2.0, delay=60.0).acquire(timeout=300.0))
        await asyncio.sleep(1.0)
        cluster.partition([0])
        await held.release()  # so the one who waits has it, does not hear of it, and loses it
        await asyncio.sleep(10.0)
        cluster.heal()
        hold = await waits
        assert (hold.state, hold.token > held.token) == ("safe", True)
        await cluster[1].kv.put("guarded", "1", guard=hold)


@pytest.mark.long
@virtual
async def test_one_who_waits_for_ever_makes_nobody_else_wait() -> None:
    async with three_voters() as cluster:
        cluster.partition([0])
        campaign = asyncio.create_task(cluster[0].election("x").acquire())
        await asyncio.sleep(1.0)
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        with pytest.raises(NoQuorum):
            await cluster[0].lock("x").acquire(timeout=2.0)
        assert loop.time() - began_at < 3.0
        await asyncio.sleep(60.0)
        cluster.heal()
        assert (await campaign).state == "safe"


@virtual
async def test_releasing_twice_gives_a_true_result_both_times() -> None:
    async with three_voters() as cluster:
        hold = await cluster[0].lock("x", ttl=2.0).acquire()
        cluster.partition([0])
        await asyncio.sleep(10.0)
        for _ in range(2):
            with pytest.raises(NoQuorum):
                await hold.release()
        cluster.heal()
        assert not any(await asyncio.gather(hold.release(), hold.release())), "it was lost"


@pytest.mark.long
@virtual
async def test_a_claim_released_without_a_majority_is_free_when_the_majority_returns() -> None:
    async with three_voters() as cluster:
        hold, other = [await cluster[0].lock(name, ttl=600.0).acquire() for name in ("x", "other")]
        cluster.partition([0])
        with pytest.raises(NoQuorum):
            await hold.release()
        await asyncio.sleep(60.0)  # the session by which the node asks is over, that on which its locks stand is not
        cluster.heal()
        await cluster[1].lock("x").acquire(timeout=30.0)
        assert await other.release()


@pytest.mark.long
@virtual
async def test_a_waiter_that_gives_up_while_cut_off_leaves_no_claim_whatever_the_timing() -> None:
    async with three_voters() as cluster:
        cluster.network.delay_s = 0.001
        kept = await cluster[1].lock("kept", ttl=3600.0).acquire()  # so that the lease lives on
        for step in range(12):
            asked = asyncio.create_task(cluster[1].lock(f"x{step}", ttl=3600.0).acquire(timeout=1.0))
            await asyncio.sleep(0.0005 * step)
            cluster.partition([1])
            await asyncio.gather(asked, return_exceptions=True)
            await asyncio.sleep(22.0)  # the session by which the node asks is over
            cluster.heal()
            await asyncio.sleep(10.0)
            await cluster[1].kv.put("back", "1")
            if not asked.exception():
                await asked.result().release()
        assert [line.name for line in await cluster[0]._claim_service.inspect(ClaimKind.LOCK)] == ["kept"]
        assert await kept.release()
