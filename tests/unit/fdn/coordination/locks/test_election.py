import asyncio

from fdn.coordination.locks.election import Leader
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import three_voters


@virtual
async def test_all_hear_who_leads() -> None:
    async with Cluster(2) as cluster:
        heard: list[Leader | None] = []

        async def listen() -> None:
            async for leader in cluster[1].election("boss").observe():
                heard.append(leader)  # noqa: PERF401  # it never ends

        listening = asyncio.create_task(listen())
        await until(lambda: heard == [None], "nobody leads")
        first = await cluster[0].election("boss", value="one").acquire()
        second = asyncio.create_task(cluster[1].election("boss", value="two").acquire())
        await until(lambda: len(heard) == 2, "the first leads")
        await first.proclaim("still one")
        await until(lambda: len(heard) == 3, "it says so")
        assert await cluster[0].election("boss").leader() == Leader("n1", b"still one", first.token)
        assert not second.done()
        await first.release()
        last = (await second).token
        await until(lambda: heard[-1] == Leader("n2", b"two", last), "the second leads")
        assert [leader and leader.value for leader in heard[:3]] == [None, b"one", b"still one"]
        listening.cancel()


@virtual
async def test_a_leader_that_died_is_followed_by_the_next_candidate() -> None:
    async with three_voters() as cluster:
        await cluster[1].election("boss", ttl=2.0).acquire()
        waits = asyncio.create_task(cluster[0].election("boss").acquire())
        await asyncio.sleep(15.0)
        assert not waits.done(), "candidates wait for as long as it takes"
        cluster.kill(1)
        assert (await waits).state == "safe"
