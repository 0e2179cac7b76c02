import asyncio
import random

import pytest

import fdn
from fdn.services.alerts.trends import ResourceTrend
from fdn.testing import Cluster, virtual


async def watch(cluster, kind, seconds, each_second):
    """Return the problems of one kind that each second's list holds."""
    seen = []
    for second in range(seconds):
        await each_second(second)
        await cluster.advance(1)
        seen.append([it for it in await cluster[0].problems.ls() if it.kind == kind])
    return seen


@virtual
@pytest.mark.parametrize("is_burst", [False, True])
async def test_filling_queues_are_announced_before_they_are_full_and_a_burst_is_not(is_burst):
    app, release = fdn.App("shop"), asyncio.Event()

    @app.service("mail", concurrency=1, mailbox_max=200)
    class Mail:
        async def send(self) -> None:
            await release.wait()

    async with Cluster(1, app=app) as cluster, await cluster[0].subscribe("orders", queue_max=200) as orders:

        async def send(second):
            for _ in range(185 * (second == 20) if is_burst else 5):
                await cluster[0].cast("mail.send")
                await cluster[0].publish("orders", 1)

        seen = await watch(cluster, "backlog_filling", 37, send)
        name = cluster[0].name
        assert not any(seen[:30])
        assert {it.subject for it in seen[-1]} == (set() if is_burst else {f"mail@{name}", f"orders@{name}"})
        assert all(it.numbers["left_s"] == pytest.approx(3, abs=1) for it in seen[-1])
        release.set()
        for _ in range(orders.pending):
            await orders.next(1)
        assert not (await watch(cluster, "backlog_filling", 3, lambda _: asyncio.sleep(0)))[-1]


@pytest.mark.long
@virtual
@pytest.mark.parametrize("rise_s", [0.001, 0.008, 0])  # of the round trip, in a second
async def test_a_link_that_gets_slower_is_announced_in_time_or_at_its_limit_and_a_long_one_is_not(rise_s):
    async with Cluster(2) as cluster:

        async def delay(second):
            cluster.network.delay_s = rise_s / 2 * second if rise_s else 0.1

        seen = [
            it for each in await watch(cluster, "link_degrading", 80 if rise_s == 0.001 else 40, delay) for it in each
        ]
        first, second = (node.name for node in cluster.nodes)
        assert {it.subject for it in seen} == ({f"{first}@{second}", f"{second}@{first}"} if rise_s else set())
        if rise_s:
            first = seen[0].numbers
            left_s = (first["limit_s"] - first["round_trip_s"]) / rise_s
            assert first["left_s"] == (pytest.approx(max(20, left_s), rel=0.25) if rise_s == 0.001 else 0)


@pytest.mark.parametrize("step_s", [1, 10])
def test_a_leak_of_ninety_seconds_is_announced_at_any_interval(step_s):
    trend = ResourceTrend()
    left_s = [trend.add(at, 0.3 + 0.7 * max(0, at - 100) / 90) for at in range(0, 181, step_s)]
    assert left_s[-1] == pytest.approx(10, rel=0.1)


@pytest.mark.parametrize("rises", [True, False])
def test_a_noisy_rise_is_announced_and_lone_spikes_are_not(rises):
    trend, rng = ResourceTrend(), random.Random(1)
    shares = [0.002 * at * rng.lognormvariate(0, 0.35) if rises else 0.9 * (at % 20 == 19) for at in range(200)]
    assert any([trend.add(60 * at, min(0.9, share)) for at, share in enumerate(shares)]) == rises  # noqa: C419
