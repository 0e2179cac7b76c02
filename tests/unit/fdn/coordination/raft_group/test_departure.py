import asyncio

import pytest

from fdn.testing import Cluster, until, virtual


def voters(node):
    return max(len(it.raft_status.voters) for it in node.members() if it.status == "alive" and it.raft_status)


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize(
    ("count", "settings", "stopped", "left"),
    [(2, {}, [0], 1), (2, {}, [1], 1), (3, {}, [0], 3), (4, {}, [0, 1], 3), (3, {"data_dir": ":temp:"}, [0, 1], 1)],
)
@virtual
async def test_the_others_go_on_after_graceful_stops(count, settings, stopped, left):
    async with Cluster(count, **settings) as cluster:
        await cluster[0].counter("c").add()
        await until(lambda: voters(cluster[0]) == count)
        for index in stopped:
            await cluster[index].stop()
        survivor = cluster[max(set(range(count)) - set(stopped))]
        assert await survivor.counter("c").add() == 2
        await until(lambda: voters(survivor) == left, timeout_s=0.5)
        assert await (await cluster.start(stopped[0], join=[survivor.endpoint])).counter("c").add() == 3


@pytest.mark.parametrize("after_s", [0.0, 1.5, 3.995])
@virtual
async def test_the_only_voter_hands_the_log_over(after_s):
    async with Cluster(2) as cluster:
        cluster.network.delay_s = 0.002
        await cluster[0].counter("c").add()
        await cluster.advance(after_s)
        await cluster[0].stop()
        assert await cluster[1].counter("c").add() == 2


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("apart_s", [0.0, 0.006, 0.012])
@virtual
async def test_two_nodes_that_stop_together_restart_with_their_data(apart_s):
    async with Cluster(2) as cluster:
        await cluster[0].counter("c").add()
        await until(lambda: voters(cluster[0]) == 2)
        cluster.network.delay_s = 0.002
        first = asyncio.create_task(cluster[0].stop())
        await cluster.advance(apart_s)
        await asyncio.gather(first, cluster[1].stop())
        await cluster.start("n1")
        assert await (await cluster.start("n2")).counter("c").add() == 2


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("end", ["kill", "stop"])
@pytest.mark.parametrize("founder", ["stored", "script"])
@virtual
async def test_a_stored_log_outlives_a_member_without_data_dir(founder, end):
    async with Cluster(0) as cluster:
        for name in sorted(("stored", "script"), key=lambda it: it != founder):
            await cluster.start(name, **({"data_dir": ""} if name == "script" else {}))
        await cluster[founder].counter("c").add()
        await cluster.advance(8)
        for name in ("stored", "script"):
            cluster.kill(name) if end == "kill" else await cluster[name].stop()
        assert await (await cluster.start("stored", join=[])).counter("c").add() == 2


@pytest.mark.parametrize("order", [["script"], ["n2", "script"]])
@virtual
async def test_the_second_of_two_stored_nodes_does_not_depend_on_a_script(order):
    async with Cluster(2) as cluster:
        await (await cluster.start("script", data_dir="")).counter("c").add()
        await until(lambda: voters(cluster[0]) == 2)
        for name in ("n1", *order):
            await cluster[name].stop()
        second = await cluster.start("n2", join=[]) if "n2" in order else cluster["n2"]
        assert await second.counter("c").add() == 2


@virtual
async def test_a_stop_soon_after_a_crashed_voters_return_keeps_the_majority():
    async with Cluster(3, data_dir="") as cluster:
        await cluster[0].latch("l", 9).count_down()
        await until(lambda: voters(cluster[0]) == 3)
        cluster.kill("n1")
        await cluster.advance(18)
        await (await cluster.start("n1", join=[cluster["n2"].endpoint])).latch("l", 9).count_down()
        await cluster["n3"].stop()
        assert await cluster["n2"].latch("l", 9).count_down() == 6
