import asyncio

import pytest

from fdn.coordination.locks.claims import Hold
from fdn.errors import DeadlineExceeded, NoQuorum
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import three_voters


@virtual
async def test_no_participant_proceeds_before_all_have_arrived() -> None:
    async with Cluster(2) as cluster:
        phases: list[tuple[int, int]] = []

        async def work(party: int) -> None:
            barrier = cluster[party % 2].barrier("phase", 3, timeout=60.0)
            last = 0
            for phase in range(4):
                await asyncio.sleep(0.05 * party)
                phases.append((phase, party))
                meeting = await barrier.wait()
                assert meeting > last
                last = meeting

        await asyncio.gather(*map(work, range(3)))
        assert [phase for phase, _ in phases] == sorted(phase for phase, _ in phases)


@virtual
async def test_no_participant_leaves_before_all_are_done() -> None:
    async with Cluster(1) as cluster:
        done: list[int] = []

        async def work(party: int) -> int:
            async with cluster[0].barrier("work", 3) as meeting:
                await asyncio.sleep(0.1 * party)
                done.append(party)
            assert len(done) == 3
            return meeting.token

        assert len(set(await asyncio.gather(*map(work, range(3))))) == 1


@virtual
async def test_a_participant_that_dies_inside_blocks_no_other() -> None:
    async with three_voters() as cluster:
        gone = asyncio.create_task(cluster[1].barrier("work", 2, ttl=2.0, timeout=30.0).acquire())
        async with cluster[0].barrier("work", 2, timeout=30.0):
            await gone
            cluster.kill(1)


@virtual
async def test_a_participant_that_arrives_again_is_counted_once() -> None:
    async with Cluster(1) as cluster:
        node = cluster[0]
        first = asyncio.create_task(node.barrier("x", 2, party="a", timeout=30.0).acquire())
        await asyncio.sleep(0.1)
        with pytest.raises(DeadlineExceeded, match=r"1 of 2 were there; .* `fdn barrier ls`"):
            await node.barrier("x", 2, party="a").acquire(timeout=1.0)
        first.cancel()
        again = asyncio.create_task(node.barrier("x", 2, party="a").wait())
        other = asyncio.create_task(node.barrier("x", 2, party="b").wait())
        await until(lambda: again.done() and other.done(), "both are there")
        assert again.result() == other.result()


@virtual
async def test_the_wait_for_other_participants_to_leave_respects_the_timeout() -> None:
    async with Cluster(1) as cluster:
        loop = asyncio.get_running_loop()
        inside = asyncio.create_task(cluster[0].barrier("x", 2).acquire())
        barrier = cluster[0].barrier("x", 2, timeout=2.0)
        hold = await barrier.acquire()
        began_at = loop.time()
        with pytest.raises(DeadlineExceeded, match="other participants were still there"):
            await asyncio.wait_for(barrier.end(hold), 30.0)
        assert loop.time() - began_at < 3.0
        assert await (await inside).release()


@virtual
async def test_a_meeting_took_place_whether_or_not_that_is_heard_of(monkeypatch: pytest.MonkeyPatch) -> None:
    async def cut_off(self: Hold) -> bool:
        raise NoQuorum("just now")

    monkeypatch.setattr(Hold, "release", cut_off)
    async with Cluster(1) as cluster:
        meetings = await asyncio.gather(*(cluster[0].barrier("x", 2).wait() for _ in range(2)))
        assert meetings[0] == meetings[1]
