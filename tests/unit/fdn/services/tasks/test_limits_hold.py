"""The order, the pauses and the rates of tasks hold where submissions, options and nodes meet."""

import asyncio
import time

import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_submissions_keep_their_order_whatever_their_size_and_method():
    app, seen = fdn.App(), []

    @app.task(per="tenant", ordered=True)
    async def deliver(tenant: str, number: int, body: str) -> None:
        seen.append(number)

    @app.task
    async def fan_out(node: fdn.Node) -> None:
        deliver.delay("a", 0, "x" * 40_000)
        deliver.delay("a", 1, "")
        await node.submit(deliver, "a", 2, "")
        deliver.delay("a", 3, "x" * 40_000)
        await node.tasks.submit_many(deliver, [("a", 4, "")])
        abandoned = asyncio.create_task(node.submit(deliver, "a", -1, "x" * 4_000_000))
        await asyncio.sleep(0)
        last = deliver.delay("a", 5, "")
        abandoned.cancel()
        await last.aget()

    async with Cluster(1, app=app) as cluster:
        await (await cluster[0].submit(fan_out)).result(60)
    assert seen == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("run_s", [0, 1.5])  # the second submission arrives during the pause, or during the run
@virtual
async def test_a_debounced_submission_waits_for_the_pause_of_retry_after(run_s):
    app, seen = fdn.App(), []

    @app.task(unique="tenant", debounce="200ms", retries=5)
    async def push(tenant: str, version: int) -> None:
        seen.append(version)
        await asyncio.sleep(run_s)
        if version == 0:
            raise fdn.RetryAfter("60")

    async with Cluster(1, app=app) as cluster:
        for version in range(5):
            run = await cluster[0].submit(push, "a", version)
            await asyncio.sleep(1)
        assert seen == [0]
        await run.result(120)
    assert seen == [0, 4]


@pytest.mark.parametrize("per_second", [1, 1000])
def test_retry_after_reads_a_time_since_1970(per_second):
    now = int(time.time())
    assert 0 < fdn.RetryAfter(str((now + 3600) * per_second)).pause_s <= 3600
    assert fdn.RetryAfter((now - 5) * per_second).pause_s == 0
    assert fdn.RetryAfter("10000d").pause_s == 864e6


@pytest.mark.parametrize(("expires", "start_s"), [("30s", 2), ("100s", 60)])
@pytest.mark.parametrize("run_s", [0, 1.5])
@virtual
async def test_a_debounced_submission_skips_a_pause_in_which_it_would_expire(run_s, expires, start_s):
    app, starts = fdn.App(), []

    @app.task(unique="tenant", debounce="200ms", retries=5, expires=expires)
    async def push(tenant: str, version: int) -> None:
        starts.append(asyncio.get_running_loop().time())
        await asyncio.sleep(run_s)
        if version == 0:
            raise fdn.RetryAfter("60")

    async with Cluster(1, app=app) as cluster:
        await cluster[0].submit(push, "a", 0)
        await asyncio.sleep(1)
        await (await cluster[0].submit(push, "a", 1)).result(120)
    assert starts[1] - starts[0] == pytest.approx(start_s, abs=2)
