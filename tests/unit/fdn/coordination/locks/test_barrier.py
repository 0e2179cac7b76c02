import asyncio
import random

import pytest

from fdn.coordination.locks.claims import Hold
from fdn.errors import Conflict, DeadlineExceeded, NoQuorum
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


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("ending", ["timeout", "cancellation"])
@pytest.mark.parametrize("face", ["node", "client"])
@virtual
async def test_participants_that_repeat_failed_waits_pass_the_same_rounds(face, ending) -> None:
    cluster = Cluster(1)
    cluster.use_latencies()
    async with cluster:
        api = await cluster.start("worker", stateless=True) if face == "node" else cluster.client()
        await api.barrier("warm-up", 1).wait(timeout=60)
        barrier, chance = api.barrier("phase", 2), random.Random(1)
        began = asyncio.get_running_loop().time()
        await api.barrier("warm-up", 1).wait()
        span_s = asyncio.get_running_loop().time() - began

        async def repeat() -> int:
            limit_s = span_s * 2 * chance.random()
            try:
                if ending == "timeout":
                    return await barrier.wait(timeout=limit_s)
                return await asyncio.wait_for(barrier.wait(), limit_s)
            except TimeoutError:
                return await barrier.wait()

        for _ in range(20):
            repeating = asyncio.create_task(repeat())
            await asyncio.sleep(span_s * 2 * chance.random())
            assert await cluster[0].barrier("phase", 2).wait() == await repeating


@pytest.mark.parametrize("verb", ["wait", "acquire"])
@pytest.mark.parametrize("face", ["node", "client"])
@virtual
async def test_a_participant_whose_lease_has_ended_learns_of_the_round_that_counted_it(face, verb) -> None:
    async with Cluster(1) as cluster:
        api = await cluster.start("worker", stateless=True) if face == "node" else cluster.client(0)
        waiting = asyncio.create_task(getattr(api.barrier("phase", 2, ttl=2, timeout=60), verb)())
        other = cluster[0].barrier("phase", 2)
        while not await other.look():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        cluster.cut(cluster[0], api)
        passed = await other.wait()
        await cluster.advance(20)
        cluster.heal()
        if verb == "wait":
            assert await waiting == passed
        else:
            with pytest.raises(Conflict, match=f"round {passed}"):
                await waiting
