"""One wrong clock harms nothing, and a corrected clock stops nothing. Whole nodes, in virtual time."""

import asyncio

import pytest

import fdn
from fdn.runtime.clocks.cluster_clock import ClusterClock
from fdn.runtime.clocks.cluster_time import offset_between
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual

YEAR_S = 365 * 86400.0


def shop(runs: list[tuple[str, float]]) -> fdn.App:
    app = fdn.App("shop")
    app.stream("orders", ["orders.>"], keep="100s")

    def note(what: str) -> None:
        runs.append((what, asyncio.get_running_loop().time()))

    def declare(name: str, **options) -> None:
        async def run(key: int = 0) -> None:
            note(name)

        app.task(name=name, **options)(run)

    declare("later", keep="100s")
    declare("limited", rate="5/s")
    declare("keyed", per="key", key_rate="5/s")
    declare("shared", shared="pool", rate="5/s")
    declare("every", every="2s")
    declare("cron", cron="*/2 * * * * *")
    declare("stored")

    @app.actor("box")
    class Box:
        state: int
        me: fdn.ActorContext

        async def arm(self, seconds: int) -> int:
            self.me.alarm(self.ring, after=seconds)
            self.state += 1
            return self.state

        async def ring(self) -> None:
            note("alarm")

    return app


def skew(cluster: Cluster, name: str, seconds: float) -> None:
    cluster.set_clock(name, ahead=max(seconds, 0), behind=max(-seconds, 0))


async def stored(node: fdn.Node) -> list[int]:
    return [event.payload async for event in node.replay("orders.>")]


async def wrong_clocks(node: fdn.Node) -> list[str]:
    return [it.node for it in await node.problems.ls() if it.kind == "clock_wrong"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("wrong", "skew_s", "at_start"),
    [("n1", YEAR_S, True), ("n2", -YEAR_S, True), ("n3", YEAR_S, False), ("n1", -900, False)],
)
@virtual
async def test_one_wrong_clock_of_three_changes_nothing_and_is_a_problem(wrong, skew_s, at_start):
    runs: list[tuple[str, float]] = []
    async with Cluster(app=shop(runs)) as cluster:
        for node in [cluster.make(name, join=("memory://n1",) * (name != "n1")) for name in ("n1", "n2", "n3")]:
            skew(cluster, node.name, skew_s * (at_start and node.name == wrong))
            await node.start()
        await cluster.settle()
        node, began = cluster[wrong], asyncio.get_running_loop().time()
        await node.publish("orders.new", 0, durable=True)
        await node.submit("later", after=30)
        assert [await node.actor("box", key, id="once").arm(30) for key in range(6)] == [1] * 6
        armed = asyncio.get_running_loop().time()
        skew(cluster, wrong, skew_s)
        await node.publish("orders.new", 1, durable=True)
        await asyncio.sleep(8)
        assert await wrong_clocks(cluster["n2"]) == [wrong]
        await cluster[wrong].stop()
        await cluster.start(wrong)
        assert [await cluster[0].actor("box", key, id="once").arm(30) for key in range(6)] == [1] * 6
        skew(cluster, wrong, 0)
        await asyncio.sleep(30)
        fired = [at for what, at in runs if what in ("later", "alarm")]
        assert [began + 30 <= at < armed + 33 for at in fired] == [True] * 7
        assert await wrong_clocks(cluster["n2"]) == []
        for each in cluster.nodes:
            assert (await stored(each), each._wall()) == ([0, 1], pytest.approx(cluster.now.timestamp(), abs=0.3))
            holder = each._parts.get("streaming")._driver
            assert holder.disk.store.base_index(holder.replicas["orders"].metadata.uid) == 0


@pytest.mark.long
@virtual
async def test_a_copy_that_starts_alone_deletes_nothing_by_its_own_clock():
    async with Cluster(3, app=shop([]), consensus=ConsensusSettings(log_entries=100)) as cluster:
        await cluster[0].publish("orders.new", 0, durable=True)
        await cluster[0].kv.put("offer", "tea", ttl=60)
        for number in range(220):  # so that the key is in a snapshot
            await cluster[0].kv.put("other", str(number))
        await asyncio.sleep(3)
        skew(cluster, "n3", YEAR_S)
        for node in cluster.nodes:
            cluster.kill(node)
        await cluster.start("n3", join=())
        await asyncio.sleep(10)
        holder = cluster["n3"]._parts.get("streaming")._driver
        assert holder.disk.store.base_index(holder.replicas["orders"].metadata.uid) == 0
        for name in ("n1", "n2"):
            await cluster.start(name, join=(cluster["n3"].endpoint,))
        await asyncio.sleep(15)
        assert await cluster[0].kv.get("offer") is not None
        await asyncio.sleep(38)
        assert await cluster[0].kv.get("offer") is None


@pytest.mark.long
@pytest.mark.parametrize("last", ["n1", "worker"])
@virtual
async def test_a_node_keeps_the_clusters_time_after_the_other_state_nodes_have_left(last):
    async with Cluster(3, app=shop([])) as cluster:
        await cluster.start("worker", stateless=True)
        await cluster[0].publish("orders.new", 0, durable=True)
        await cluster[last].kv.put("offer", "tea")
        skew(cluster, last, YEAR_S)
        await asyncio.sleep(3)
        for name in sorted({"n1", "n2", "n3"} - {last}):
            await cluster[name].stop()
        for skew_s in (YEAR_S, -YEAR_S, 0):
            skew(cluster, last, skew_s)
            for _ in range(2):  # before and after the comparison
                assert cluster[last]._wall() == pytest.approx(cluster.now.timestamp(), abs=0.3)
                await asyncio.sleep(3)


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
@virtual
async def test_a_lone_node_goes_on_after_its_clock_is_corrected(tmp_path, restarts):
    runs: list[tuple[str, float]] = []
    backup = {"dir": str(tmp_path / "backups"), "every_s": 60.0}
    async with Cluster(1, app=shop(runs), parts={"backup": backup}) as cluster:

        async def work(number: int) -> None:
            await cluster[0].publish("orders.new", number, durable=True)
            for name in ("later", "limited", "keyed", "shared"):
                await cluster[0].submit(name, id=f"{name}{number}")

        await cluster[0].tasks.schedule("stored", id="s", every="2s")
        skew(cluster, "n1", YEAR_S)
        await asyncio.sleep(3)
        await work(0)
        await until(lambda: len(runs) > 6)
        await work(1)
        await asyncio.sleep(0.1)
        if restarts:
            await cluster["n1"].stop()
        skew(cluster, "n1", 0)
        if restarts:
            await cluster.start("n1")
        await asyncio.sleep(2)
        runs.clear()
        await work(2)
        await asyncio.sleep(5)
        assert {what for what, _ in runs} == {"later", "limited", "keyed", "shared", "every", "cron", "stored"}
        await asyncio.sleep(80)
        assert (await stored(cluster[0]), len(await cluster[0].tasks.list("later"))) == ([0, 1, 2], 3)
        await asyncio.sleep(30)
        assert (await stored(cluster[0]), len(await cluster[0].tasks.list("later"))) == ([], 0)
        assert len(list((tmp_path / "backups").glob(f"*-{cluster.now:%Y%m%d}T*.fdn"))) >= 2


@pytest.mark.long
@pytest.mark.parametrize("skew_s", [-YEAR_S, YEAR_S])
@virtual
async def test_two_of_three_nodes_find_the_wrong_clock_after_a_restart(skew_s):
    runs = []
    async with Cluster(3, app=shop(runs)) as cluster:
        await cluster[0].actor("box", "a").arm(86_400)
        await cluster.advance(3)
        skew(cluster, "n1", skew_s)
        for node in range(3):
            cluster.kill(node)
        await cluster.start("n1")
        await cluster.start("n2")
        await cluster.advance(6)
        await cluster[0].submit("later", after="1d")
        assert await wrong_clocks(cluster[1]) == ["n1"]
        await cluster.start("n3")
        await cluster.advance(6)
    assert not {"later", "alarm"} & {what for what, _ in runs}


@virtual
async def test_a_cron_timer_and_an_override_follow_the_correction_of_a_lone_node():
    app, runs = fdn.App(), []

    class Shop(fdn.Config):
        rebate: int = 0

    @app.every(cron="*/5 * * * * *")
    async def tick() -> None:
        runs.append(None)

    async with Cluster(1, app=app) as cluster:
        config = cluster[0].config(Shop)
        assert config.now.rebate == 0
        skew(cluster, "n1", YEAR_S)
        await cluster.advance(10)
        await config.override(rebate=5, ttl=10)
        skew(cluster, "n1", 0)
        runs.clear()
        await cluster.advance(80)
        assert (config.now.rebate, len(runs) >= 14) == (0, True)


@pytest.mark.parametrize(("known_s", "offset_s"), [(-YEAR_S, 11), (YEAR_S, 11), (10.5, 10.5), (9.9, 10), (12.1, 12)])
def test_a_wrong_time_moves_to_the_middle_of_the_round_trip_and_a_right_one_stays(known_s, offset_s):
    assert offset_between(10, 12, known_s) == offset_s


@pytest.mark.long
@virtual
async def test_replies_alarms_and_retention_ignore_the_wrong_clock_of_any_node():
    """Each clock is wrong in turn, so the test meets the holder and the leaders wherever they are."""
    app, rings = fdn.App("shop"), []
    app.stream("orders", ["orders.>"], keep="1h")

    @app.actor("box", idle=1)
    class Box:
        state: int
        me: fdn.ActorContext

        def arm(self) -> int:
            self.me.alarm(self.ring, after=1)
            self.state += 1
            return self.state

        def ring(self) -> None:
            rings.append(self.state)

    async with Cluster(3, app=app) as cluster:
        await cluster[0].publish("orders.new", 0, durable=True)
        for count, node in enumerate(cluster.nodes, start=1):
            skew(cluster, node.name, YEAR_S)
            await cluster[0].actor(Box, 1, id=node.name).arm()
            await asyncio.sleep(4)
            assert count in rings, "the alarm has not rung"
            assert await cluster[0].actor(Box, 1, id=node.name).arm() == count, "the reply has expired"
            driver = node._parts.get("streaming")._driver
            assert not driver.disk.store.base_index(driver.replicas["orders"].metadata.uid), "the event is gone"
            skew(cluster, node.name, 0)


def test_a_thread_that_is_preempted_between_two_clocks_sees_no_step():
    now, pauses = [0.0], [3.0]

    def machine() -> float:
        wall = 1000 + now[0]
        now[0] += pauses.pop() if pauses else 0
        return wall

    assert ClusterClock(machine)._own_offset(lambda: now[0]) == 1000
