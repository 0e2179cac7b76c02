from datetime import timedelta
from decimal import Decimal

import pytest

import fdn
from fdn.testing import Cluster, virtual


async def keys_of(watch):
    return [match.key async for match in watch]


@pytest.mark.parametrize("text", ["a then b within 1m by k", "* then b within 1m by k"])
@virtual
async def test_one_publishers_events_count_once_and_in_order(text):
    async with Cluster(2) as cluster, fdn.Pattern(text).watch(cluster[0]) as watch:
        for subject, key in ["a1", "b2", "a2", "a3", "b3", "b1", "b4"]:
            await cluster[1].publish(subject, {"k": key})
        await cluster.advance(1)
        await cluster[0].stop()
        assert await keys_of(watch) == ["3", "1"]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("cut_s", [2.5, 80])
@virtual
async def test_missing_is_not_reported_while_the_node_is_cut_off(cut_s):
    async with Cluster(3) as cluster:
        async with fdn.Pattern("a without b within 1s by k").watch(cluster[0]) as watch:
            await cluster[1].publish("a", {"k": "hidden"})
            await cluster.advance(0.5)
            cluster.partition(["n1"])
            await cluster[1].publish("b", {"k": "hidden"})
            await cluster.advance(cut_s)
            assert watch.cut_off is (cut_s == 80)
            cluster.heal()
            await cluster.settle()
            await cluster.advance(5)
            await cluster[1].publish("a", {"k": "missing"})
            await cluster.advance(0.1)
            cluster.kill("n2")
            await cluster.advance(8)
        assert await keys_of(watch) == ["missing"]


@virtual
async def test_a_watch_that_starts_in_a_minority_is_cut_off():
    async with Cluster(4) as cluster:
        cluster.partition(["n1", "n2"])
        await cluster.advance(40)
        async with fdn.Pattern("a without b within 1s").watch(cluster[0]) as watch:
            assert watch.cut_off
        cluster.heal()


@virtual
async def test_missing_is_reported_after_the_only_other_member_has_crashed_without_a_vote():
    async with Cluster(1) as cluster:
        notebook = await cluster.start("notebook", data_dir="", stateless=True)
        await notebook.kv.put("ready", "yes")
        async with fdn.Pattern("a without b within 1s by k").watch(cluster[0]) as watch:
            cluster.kill(notebook)
            await cluster.advance(10)
            await cluster[0].publish("a", {"k": "missing"})
            await cluster.advance(8)
        assert await keys_of(watch) == ["missing"]


@pytest.mark.parametrize(
    ("test", "passes", "fails"),
    [
        ("v > 100", Decimal("500.00"), Decimal("99.99")),
        ("v > 0.1", Decimal("0.11"), Decimal("0.10")),
        ("v != 0", Decimal("0.01"), Decimal("0.00")),
        ("v == 0", Decimal("0E-8"), "0e8"),
        ("v == 1.1", "1.1", "1.10"),
        ("v <= 9", "9", "10"),
        ("v < 9", "-1e3", "PT"),
        ("v > 5s", timedelta(days=1), timedelta(seconds=-9)),
        ("v == 1m", timedelta(minutes=1), timedelta(seconds=1)),
    ],
)
@virtual
async def test_numbers_that_travel_as_text_compare_as_numbers(test, passes, fails):
    async with Cluster(1) as cluster:
        async with fdn.Pattern(f"a where {test} 2 times within 1m by k").watch(cluster[0]) as watch:
            for key, value in [("passes", passes), ("fails", fails)] * 2:
                await cluster[0].publish("a", {"k": key, "v": value})
            await cluster.advance(1)
        assert await keys_of(watch) == ["passes"]


@pytest.mark.parametrize("size", [2, 3])
@virtual
async def test_a_heartbeat_is_missed_after_all_other_members_have_crashed(size):
    async with Cluster(size) as cluster:
        robots = list(cluster.nodes)[1:]
        async with fdn.Pattern("beat without beat within 1s by k").watch(cluster[0]) as watch:
            for robot in robots:
                await robot.publish("beat", {"k": robot.name})
                await cluster.advance(0.1)
                cluster.kill(robot)
                await cluster.advance(30)
        assert await keys_of(watch) == [it.name for it in robots]
