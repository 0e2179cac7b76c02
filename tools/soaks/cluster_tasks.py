"""The load of `soak cluster`: tasks of 50 names, with a kill when a fifth of them has ended."""

import argparse
import asyncio
import itertools
import time
from collections.abc import Callable
from typing import Any, Final

import fdn
from tools.runs import say
from tools.soaks.cluster_app import TASK_NAMES

__all__ = ("REQUEST_S", "WAVE", "run_tasks")

REQUEST_S: Final = 60.0
WAVE: Final = 100  # tasks in one submission


async def run_tasks(
    endpoint: str, kill: Callable[[], None], options: argparse.Namespace, result: dict[str, Any]
) -> None:
    """Run the tasks, and call `kill` in their midst."""
    ended, under_way = 0, asyncio.Event()

    async def run_wave(first: int, name: str) -> None:
        nonlocal ended
        numbers = range(first, min(first + WAVE, options.tasks))
        async with window:
            ids = await client.tasks.submit_many(name, [(number,) for number in numbers])
            squares = await client.tasks.group(name, ids).results(options.timeout)
        ended += sum(square == number * number for number, square in zip(numbers, squares, strict=True))
        result["tasks_lost"] = options.tasks - ended
        if ended >= options.tasks / 5:
            under_way.set()

    async def kill_later() -> None:
        await under_way.wait()
        result["tasks_before_kill"] = ended
        await asyncio.to_thread(kill)

    say(f"soak cluster: running {options.tasks} tasks")
    result["tasks_lost"], began, window = options.tasks, time.monotonic(), asyncio.Semaphore(len(TASK_NAMES))
    async with fdn.Client(endpoint, timeout=REQUEST_S) as client, asyncio.timeout(options.timeout):
        killing = asyncio.create_task(kill_later())
        await asyncio.gather(*map(run_wave, range(0, options.tasks, WAVE), itertools.cycle(TASK_NAMES)))
        result["tasks_s"] = round(time.monotonic() - began, 1)
        assert not result["tasks_lost"], "tasks have ended with wrong results"
        await killing
        result["interrupted_runs"] = sum(it.totals.get("crashed", 0) for it in await client.tasks.counts())
