"""A retry storm on a virtual clock: a service is five times slower for three seconds, and its callers insist.

`fdn bench storm` does the same with processes.
"""

import asyncio
import collections
import random
from typing import Any

import pytest

import fdn
from fdn.bench.open_loop import poisson, run_open_loop
from fdn.bench.retry_storm import POLICIES, StormPlan, recovery_s
from tests.unit.fdn.harness import World, virtual

PLAN = StormPlan()
SLICE_S = 0.25
AFTER_S = 3.0


async def storm(**policy: Any) -> dict[str, float]:
    """What is answered in a second before and during the storm, the tries for each call, and the time to recover."""
    work_s, begun = PLAN.work_s, 0
    app = fdn.App()

    @app.service("work", concurrency=PLAN.workers)
    @fdn.idempotent
    async def work() -> None:
        nonlocal begun
        begun += 1
        await asyncio.sleep(work_s)

    async with World() as world:
        for name in ("s1", "s2"):
            await world.start(name, app)
        held = fdn.Policy(**{"try_timeout_s": PLAN.try_timeout_s, **policy})
        caller = await world.start("caller", services={"work": held})
        await world.settle()
        answered: collections.Counter[int] = collections.Counter()
        loop = asyncio.get_running_loop()
        began_at = loop.time()

        async def request() -> None:
            await caller.call("work", timeout=PLAN.deadline_s)
            answered[int((loop.time() - began_at) / SLICE_S)] += 1

        async def weather() -> int:
            nonlocal work_s
            await asyncio.sleep(PLAN.calm_s)
            before, work_s = begun, PLAN.work_s * PLAN.slow
            await asyncio.sleep(PLAN.storm_s)
            work_s = PLAN.work_s
            return begun - before

        changing = asyncio.create_task(weather())
        seconds = PLAN.calm_s + PLAN.storm_s + AFTER_S
        await run_open_loop(request, poisson(PLAN.rate, seconds, random.Random(5)))
        slices = [answered[number] for number in range(int(seconds / SLICE_S))]
        over_at_s = PLAN.calm_s + PLAN.storm_s
        calm, over = int(PLAN.calm_s / SLICE_S), int(over_at_s / SLICE_S)
        return {
            "storm_per_s": sum(slices[calm:over]) / PLAN.storm_s,
            "begun_per_s": await changing / PLAN.storm_s,
            "recovery_s": recovery_s(slices, PLAN.rate, over_at_s),
        }


@virtual
async def test_a_service_that_refuses_late_calls_keeps_its_goodput_and_ends_the_storm() -> None:
    seen = await storm(**POLICIES["no budget"])
    assert seen["storm_per_s"] >= 0.9 * 2 * PLAN.workers / (PLAN.work_s * PLAN.slow)
    assert seen["recovery_s"] <= 0.5


@pytest.mark.long
@virtual
async def test_a_retry_budget_ends_a_retry_storm_at_a_service_that_refuses_nothing(monkeypatch) -> None:
    monkeypatch.setattr(
        "fdn.runner.call_admission.CallAdmission.should_refuse", lambda *_: False
    )  # as in version 0.2.0
    seen = {name: await storm(**policy) for name, policy in POLICIES.items() if name != "no retries"}
    free, budget, breaker = seen["no budget"], seen["budget"], seen["budget, breaker"]
    assert free["recovery_s"] == AFTER_S, "it goes on when its cause is gone, for all that was measured"
    assert budget["begun_per_s"] < free["begun_per_s"]
    assert budget["recovery_s"] <= 0.5
    assert breaker["begun_per_s"] < 0.85 * budget["begun_per_s"], "it spares the service"
    assert breaker["recovery_s"] <= 1.0
    limited = seen["budget, 12 at once"]
    can_do_per_s = 2 * PLAN.workers / (PLAN.work_s * PLAN.slow)
    assert limited["storm_per_s"] >= 0.9 * can_do_per_s
    assert limited["recovery_s"] <= 0.5
