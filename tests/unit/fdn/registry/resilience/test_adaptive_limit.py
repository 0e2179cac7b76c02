"""The adaptive limit: its rules as values, and a retry storm in virtual time."""

import asyncio
import collections
import contextlib

import fdn
from fdn.registry.resilience.adaptive_limit import AdaptiveLimit
from fdn.testing import Cluster, virtual


def test_one_round_of_drops_lowers_the_limit_once_and_never_below_its_bound() -> None:
    limit = AdaptiveLimit(4, 100)
    for _ in range(40):
        limit.on_drop(0.5, 40, now=1.0)
    assert limit.limit == 20
    for now in range(2, 10):
        limit.on_drop(0.5, 40, now)
    assert [limit.allowed(priority) for priority in (-4, -1, 0, 1, 4)] == [1, 3, 4, 5, 8]
    for _ in range(200):
        limit.on_reply(0.01, 1.0, 1, now=11.0)
    assert [limit.allowed(priority) for priority in (-4, 0, 4)] == [50, 100, 100]


def test_a_service_that_stays_slow_without_a_queue_gets_its_calls_back() -> None:
    limit = AdaptiveLimit(4, 100)
    limit.on_reply(0.01, 1.0, 1, now=0.0)
    for now in range(1, 60):
        for _ in range(in_flight := limit.allowed(0)):
            limit.on_reply(0.7, 1.0, in_flight, now)
    assert limit.limit > 30


@virtual
async def test_a_retry_storm_ends_with_its_trigger_and_urgent_calls_pass_meanwhile() -> None:
    app, work_s = fdn.App(), [0.08]

    @app.service("work", concurrency=2)  # on both nodes
    @fdn.idempotent
    async def work() -> None:
        await asyncio.sleep(work_s[0])

    async with Cluster(1, app=app) as cluster:
        policy = fdn.Policy(adaptive=True, retries=3, try_timeout_s=1.2, retry_share_max=10)
        caller = await cluster.start("caller", services={"work": policy})
        await cluster.settle()
        answered = collections.Counter[tuple[int, int]]()

        async def call(period: int, priority: int) -> None:
            with contextlib.suppress(fdn.Error):
                await caller.call("work", priority=priority)
                answered[period, priority] += 1

        async with asyncio.TaskGroup() as calls:
            for period, slow in enumerate((1, 5, 5, 1, 1)):
                work_s[0] = 0.08 * slow
                for number in range(140):
                    calls.create_task(call(period, 0 if number % 7 else 2))
                    await asyncio.sleep(1 / 35)
        assert answered[0, 0] == answered[4, 0] == 120
        assert answered[2, 2] / 20 > 3 * answered[2, 0] / 120
        assert answered[2, 0] + answered[2, 2] >= 32  # of the 40 that the slow service can do
        (stats,) = (await caller.stats()).services.services["work"].policies.values()
        assert stats.limit > 100
