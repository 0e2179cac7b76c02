"""The metrics that a worker process changes."""

import asyncio
import os
import signal

import pytest

import fdn
from fdn.metrics.api import Metrics, own_readings
from fdn.metrics.settings import MetricsSettings
from fdn.testing import until
from tests.integration.workers.test_pool import closing


@pytest.mark.parametrize("updates", [2, 100])
def test_updates_reach_the_node_while_the_call_runs(updates):
    def work(counter):
        for _ in range(updates):
            counter.inc()
        signal.pause()

    async def main():
        counter = Metrics(MetricsSettings(), None).counter("steps")
        async with closing(work, processes=1) as pool:
            call = asyncio.ensure_future(pool.run(counter))
            await until(lambda: counter.read() == updates)
            call.cancel()
            await asyncio.wait([call])

    asyncio.run(main())


def test_a_dead_worker_leaves_no_work_in_progress_and_keeps_a_level():
    def work(metrics, dies):
        metrics.gauge("stock").inc(5)
        metrics.gauge("busy", labels=["kind"]).labels("a").inc()
        if dies:
            metrics.gauge("backlog").dec()
            metrics.gauge("stock").read()  # a request sends all earlier updates
            os._exit(1)
        metrics.gauge("busy", labels=["kind"]).labels(kind="a").dec()

    async def main():
        metrics = Metrics(MetricsSettings(), None)
        async with closing(work, processes=1) as pool:
            await pool.run(metrics, False)
            with pytest.raises(fdn.WorkerDied):
                await pool.run(metrics, True)
        return {name: [*it.series.values()] for name, it in own_readings(metrics).items()}

    assert asyncio.run(main()) == {"stock": [10], "busy": [0], "backlog": [-1]}


def test_a_worker_removes_a_series_and_records_a_removed_one_again():
    def work(family, removes):
        family.labels("a").inc()
        if removes:
            family.remove("a")

    async def main():
        metrics = Metrics(MetricsSettings(), None)
        family = metrics.gauge("progress", labels=["job"])
        async with closing(work, processes=1) as pool:
            await pool.run(family, True)
            assert not own_readings(metrics)["progress"].series
            for _ in range(2):
                await pool.run(family, False)
                assert family.labels("a").read() == 1
                family.remove("a")

    asyncio.run(main())


@pytest.mark.parametrize(("finished", "stock"), [([], 5), ([0], 5), ([2], 7)])
def test_a_death_before_any_finished_call_keeps_a_stock_and_lowers_work_in_progress_later(finished, stock):
    def work(stock, busy, amount, dies):
        stock.inc(amount)
        busy.inc()
        if dies:
            busy.read()  # a request sends all earlier updates
            os._exit(1)
        busy.dec()

    async def main():
        metrics = Metrics(MetricsSettings(), None)
        gauges = metrics.gauge("stock"), metrics.gauge("busy")
        async with closing(work, processes=1) as pool:
            with pytest.raises(fdn.WorkerDied):
                await pool.run(*gauges, 5, True)
            for amount in finished:
                await pool.run(*gauges, amount, False)
        return [it.read() for it in gauges]

    assert asyncio.run(main()) == [stock, 0 if finished else 1]


def test_a_dead_worker_takes_no_gauge_below_zero_that_the_node_has_reset():
    def work(busy, hangs):
        busy.inc()
        if hangs:
            signal.pause()
        busy.dec()

    async def main():
        busy = Metrics(MetricsSettings(), None).gauge("busy")
        async with closing(work, processes=1) as pool:
            await pool.run(busy, False)
            call = asyncio.ensure_future(pool.run(busy, True))
            await until(busy.read)
            busy.set(0)
            call.cancel()
            await asyncio.wait([call])
        return busy.read()

    assert asyncio.run(main()) == 0
