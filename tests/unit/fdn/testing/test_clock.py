"""Time that jumps: it passes when nobody does anything, and in no other way."""

import asyncio
import inspect
import subprocess
import sys
import threading
import time

import pytest

import fdn
from fdn.testing.clock import VirtualLoop, until, virtual
from fdn.testing.cluster import Cluster
from fdn.transports.offload import DiskThread


@virtual
async def test_an_hour_passes():
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    begun = loop.time()
    await asyncio.sleep(3600)
    assert loop.time() - begun == 3600


@virtual
async def test_the_earliest_timer_fires_first():
    order: list[int] = []

    async def after(seconds: int) -> None:
        await asyncio.sleep(seconds)
        order.append(seconds)

    await asyncio.gather(*(after(seconds) for seconds in (3, 1, 2)))
    assert order == [1, 2, 3]


@pytest.mark.parametrize("number", [1])
@virtual
async def test_the_decorated_test_keeps_its_fixtures_and_parameters(number: int, tmp_path: object):
    assert number == 1
    assert tmp_path


@virtual
async def test_while_a_thread_works_the_clock_stands_still():
    loop = asyncio.get_running_loop()
    go = threading.Event()
    begun = loop.time()
    working = asyncio.create_task(asyncio.to_thread(go.wait, 10))
    later = asyncio.create_task(asyncio.sleep(60))
    threading.Timer(0.05, go.set).start()
    assert await working
    assert loop.time() == begun
    await later
    assert loop.time() == begun + 60


@virtual
async def test_a_service_on_threads_is_waited_for():
    app = fdn.App()

    @app.service("work", threads=1)
    def work() -> str:
        time.sleep(0.01)
        return "done"

    async with Cluster(2, app=app) as cluster:
        assert await cluster[0].call("work@n2", timeout=0.001) == "done"


def test_a_loop_that_nothing_can_wake_reports_it():
    @virtual
    async def test() -> None:
        await asyncio.get_running_loop().create_future()

    with pytest.raises(RuntimeError, match="nothing is left that could ever wake the loop"):
        test()


def test_a_failed_callback_fails_the_test():
    @virtual
    async def test() -> None:
        asyncio.get_running_loop().call_soon(lambda: 1 // 0)
        await asyncio.sleep(1)

    with pytest.raises(AssertionError, match="ZeroDivisionError"):
        test()


@virtual
async def test_until_gives_up():
    begun = asyncio.get_running_loop().time()
    with pytest.raises(AssertionError, match="not within 5 virtual seconds: the moon"):
        await until(lambda: False, "the moon", 5)
    assert asyncio.get_running_loop().time() >= begun + 5


def test_the_decorated_test_is_not_a_coroutine_function():
    assert not inspect.iscoroutinefunction(test_an_hour_passes)


@virtual
async def test_the_speed_of_a_disk_does_not_change_the_order_of_events():
    loop, order = asyncio.get_running_loop(), []
    with DiskThread("slow") as slow, DiskThread("quick") as quick:
        jobs = [loop.run_in_executor(slow, sum, range(1_000_000)), loop.run_in_executor(quick, int)]
        for job in jobs:
            job.add_done_callback(order.append)
        await asyncio.wait(jobs)
    assert order == jobs


@virtual
async def test_a_timer_within_the_clocks_resolution_sees_its_time():
    loop = asyncio.get_running_loop()
    due, fired = loop.time() + 1e-11, loop.create_future()
    loop.call_at(due, lambda: fired.set_result(loop.time()))
    loop.call_soon(int)  # a busy loop does not wait, and so would not move the clock
    assert await fired >= due


def test_a_spent_budget_does_not_hang_the_end_of_a_loop_with_a_client():
    program = """
import asyncio
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop

async def main():
    async with Cluster(1) as cluster:
        await cluster.client().subscribe("news", print)
        asyncio.get_running_loop()._virtual_selector.cpu_deadline = 0
        asyncio.get_running_loop()._virtual_selector._checks_from = 0
        await asyncio.sleep(1)

asyncio.run(main(), loop_factory=VirtualLoop)
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert "brought no end" in ended.stderr
