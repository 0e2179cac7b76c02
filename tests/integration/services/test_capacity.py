"""Knees from traffic below them, and the instances that a week needs."""

import asyncio
import math
import random

import pytest

import fdn
from fdn.metrics.query import MetricPoint
from fdn.services.capacity.knee import InstanceResources, LoadSample, current_samples, find_knee
from fdn.services.capacity.plan import STEP_S, WeeklyDemand, plan_service, weekly_demand
from fdn.services.capacity.requests import InstanceKnee
from fdn.testing import Cluster, virtual


def queued(rate: float, servers: int, service_s: float, before_s: float, cpu_s: float) -> LoadSample:
    """Simulate one minute of random arrivals before `servers` servers."""
    rng, free_at, at, times = random.Random(rate), [0.0] * servers, 0.0, []
    while (at := at + rng.expovariate(rate)) < 60:
        free_at.sort()
        free_at[0] = max(at, free_at[0]) + service_s
        times.append(free_at[0] - at + before_s)
    variation = sum((it * len(times) / sum(times) - 1) ** 2 for it in times) / len(times)
    return LoadSample(60, len(times), sum(times), variation, 60 * 0.05 + len(times) * cpu_s)


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize(
    ("servers", "service_s", "cpu_s", "shape", "knee", "bottleneck"),
    [
        (100, 0.04, 0.0002, InstanceResources(8), 200, "workers"),
        (4, 0.02, 0.0002, InstanceResources(4, has_inner_queue=True), 200, "workers"),
        (1, 0.01, 0.0002, InstanceResources(1, has_inner_queue=True), 100, "workers"),
        (100, 0.02, 0.005, InstanceResources(64), 190, "event loop"),
        (100, 0.02, 0.0002, InstanceResources(8, cores=2, worker_cpu_s=0.02), 97, "cores"),
        (1, 0.01, 0.0002, InstanceResources(64), 100, "contention"),
    ],
)
def test_the_knee_is_found_from_at_most_60_percent_of_it(servers, service_s, cpu_s, shape, knee, bottleneck) -> None:
    before_s = 0.005 if bottleneck == "contention" else 0.0
    found = find_knee([queued(knee * it, servers, service_s, before_s, cpu_s) for it in (0.3, 0.1, 0.4, 0.6)], shape)
    assert (found.rate, found.bottleneck) == (pytest.approx(knee, rel=0.12), bottleneck)


@pytest.mark.parametrize(("quiet", "control_load"), [(3, 0.0), (0, 0.02)])
def test_a_steady_low_rate_is_not_charged_with_the_nodes_own_work(quiet, control_load) -> None:
    start, survey = LoadSample(4, 0, 0, 0, 1.5), LoadSample(1, 5, 0.1, 0, 0.3)
    steady = [LoadSample(10, 0, 0, 0, 0.2)] * quiet + [LoadSample(10, 50, 1.0, 0, 0.2 + 50 * 0.002)] * 4
    found = find_knee([start, *steady, survey], InstanceResources(64, control_load=control_load))
    assert found.rate == pytest.approx(0.98 / 0.002)


@pytest.mark.parametrize(
    ("handler_s", "others", "runs_tasks", "knee_min"),
    [(0.00005, 0, True, 700), (0.05, 0, True, None), (0.05, 400, False, None), (0.005, 0, False, None)],
)
def test_other_work_is_not_charged_to_a_service(handler_s, others, runs_tasks, knee_min) -> None:
    samples = [LoadSample(10, 40, 40 * handler_s, 0, 2.0, others)] * 6
    found = find_knee(samples, InstanceResources(64, runs_tasks=runs_tasks))
    assert found.is_shared if knee_min is None else (found.rate > knee_min and not found.is_shared)


def test_a_forecast_raises_the_number_of_instances_and_never_lowers_it() -> None:
    nodes = [InstanceKnee("a", f"n{number}", 1000, 100.0, "workers", 0.5) for number in range(6)]

    def needed(week: WeeklyDemand, *, is_complete: bool = True) -> int | None:
        return plan_service(nodes, [], week, 0.5, is_complete=is_complete).needed

    assert [needed(WeeklyDemand(200, ahead)) for ahead in (None, 10, 400)] == [4, 4, 8]
    assert needed(WeeklyDemand(200), is_complete=False) == 6
    rates = [(100 + step / 4) * (1.5 + math.sin(step / 48 * math.tau)) for step in range(28 * 48)]
    growing = weekly_demand([MetricPoint(at=step * STEP_S, rate=it) for step, it in enumerate(rates)])
    assert growing.peak == max(rates)
    assert 1 < growing.forecast / (growing.peak + 2.5 * 7 * 48 / 4) < 1.4


@virtual
async def test_a_cluster_reports_and_exports_what_its_traffic_needs(monkeypatch) -> None:
    monkeypatch.setattr("time.process_time", lambda: 0.0)  # real processor time means nothing in virtual time
    app = fdn.App()

    @app.service("work", concurrency=2)
    async def work() -> None:
        await asyncio.sleep(0.2)

    @app.service("unused")
    def unused() -> None: ...

    async with Cluster(2, app=app, parts={"capacity": {"export": True, "interval_s": 10}}) as cluster:
        async with asyncio.TaskGroup() as calls:
            for _ in range(400):
                calls.create_task(cluster[0].call("work"))
                await asyncio.sleep(1 / 16)
        await cluster.advance(20)
        idle, busy = (await cluster[1].capacity(utilization=0.2)).services
        assert (idle.needed, idle.notes) == (None, ["no knee: an instance needs 100 timed calls"])
        assert (busy.instances, busy.knee_per_s, busy.bottleneck) == (2, pytest.approx(10, rel=0.05), "workers")
        assert busy.needed == math.ceil(busy.peak_per_s / (0.2 * busy.knee_per_s)) > 2
        exported = await cluster[0].metrics.query("fdn_capacity_instances_needed", by=["service", "node"])
        assert [(it.labels["service"], it.value) for it in exported.series] == [("work", 3), ("work", 3)]
        with pytest.raises(fdn.NotFound, match="did you mean 'work'"):
            await cluster[0].capacity("wrok")


@pytest.mark.parametrize(("handler_s", "calls", "knee"), [(0.2, 200, 20), (0.02, 200, 200), (0.2, 1, 190)])
def test_the_knee_follows_a_deployment_that_changes_the_handlers_time(handler_s, calls, knee) -> None:
    before, after = [LoadSample(10, 400, 8.0, 0, 0.1)] * 4, [LoadSample(10, calls, calls * handler_s, 0, 0.1)] * 3
    found = find_knee(current_samples(before + after, after), InstanceResources(4))
    assert found.rate == pytest.approx(knee, rel=0.1)


@pytest.mark.parametrize("is_joined", [False, True], ids=["first query", "new node"])
@virtual
async def test_a_history_that_begins_late_gives_the_true_rate(is_joined) -> None:
    app = fdn.App()

    @app.service("pay")
    async def pay() -> None:
        pass

    async def load(seconds: int) -> None:
        for _ in range(4 * seconds):
            await asyncio.gather(cluster.advance(0.25), cluster[0].call(f"pay@{names[-1]}"))

    names = ["first"]
    async with Cluster(0) as cluster:
        await cluster.start("first", app)
        if is_joined:
            await cluster[0].metrics.query()
            await load(20)
            await cluster.start("second", app)
            await cluster.settle()
            names.append("second")
        await load(70)
        (service,) = (await cluster[0].capacity()).services
        assert (service.rate_per_s, service.peak_per_s) == pytest.approx((4, 4), rel=0.1)
