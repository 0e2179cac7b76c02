"""`soak cluster --workers`: clients run the tasks of three state nodes, and some of those clients are killed.

The workers of one process share the 50 task names among them, so any surviving process can end every task.
A victim never ends its share of the first submission, so the kill surely interrupts runs.
As a program, this module is one such process.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import sys
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

import fdn
from fdn.hosting.process_tuning import settle_process
from fdn.hosting.processes.launcher import LaunchedProcess, launch
from tools.runs import NONE, SOME, Targets, at_most, say
from tools.soaks.cluster_app import TASK_NAMES, app, stuck
from tools.soaks.cluster_tasks import REQUEST_S, WAVE, run_tasks

__all__ = ("measure", "verdict")

_POLL_S: Final = 0.25
_READY: Final = "all workers are connected"

verdict: Final = Targets(
    {
        "failure": NONE,
        "false_deaths": NONE,
        "killed": SOME,
        "interrupted_runs": SOME,
        "tasks_lost": NONE,
        "idle_client_kb": at_most(200),
    }
)


async def measure(
    nodes: dict[str, psutil.Process],
    folder: Path,
    environment: dict[str, str],
    options: argparse.Namespace,
    result: dict[str, Any],
) -> None:
    """Connect the workers to `nodes`, which are keyed by endpoint. Measure them idle, and then run the tasks."""
    endpoints = list(nodes)
    await _warm_up(endpoints)
    bare_bytes, bare_cpu = await _idle_costs(list(nodes.values()), options)
    with contextlib.ExitStack() as stack:
        say(f"soak cluster: connecting {options.workers} workers")
        began = time.monotonic()
        sizes: dict[LaunchedProcess, int] = {}
        victim_count = max(1, options.kill // options.per_process)
        for first in range(0, options.workers, options.per_process):
            numbers = range(first, min(first + options.per_process, options.workers))
            plan = [endpoints[it % len(endpoints)] for it in numbers], len(sizes) < victim_count
            command = [sys.executable, "-m", __name__, json.dumps(plan)]
            log = folder / f"w{first}.log"
            process = stack.enter_context(launch(command, log=log, env=environment, cwd=folder))
            sizes[process] = len(numbers)
            await _until_connected(process, log, began + options.timeout)
        result["connected_s"] = round(time.monotonic() - began, 1)
        used_bytes, cpu = await _idle_costs(list(nodes.values()), options)
        result["idle_client_kb"] = round((used_bytes - bare_bytes) / options.workers / 1000, 1)
        result["idle_client_cpu"] = round((cpu - bare_cpu) / options.workers, 4)
        victims = list(sizes)[:victim_count]
        result["killed"] = sum(sizes[it] for it in victims)

        def kill() -> None:
            say(f"soak cluster: killing {result['killed']} workers")
            for victim in victims:
                victim.kill()

        before_s = _cpu_s(list(nodes.values()))
        await run_tasks(endpoints[0], kill, options, result)
        result["task_cpu_ms"] = round(1000 * (_cpu_s(list(nodes.values())) - before_s) / options.tasks, 2)
        assert all(it.poll() is None for it in sizes if it not in victims), "a process of workers has ended by itself"


async def _warm_up(endpoints: Sequence[str]) -> None:
    """Run each name through each node. The imports and the partitions are then no cost of a client."""
    for endpoint in endpoints:
        async with _worker(endpoint, TASK_NAMES) as client:
            runs = await asyncio.gather(*(client.submit(name, 0) for name in TASK_NAMES))
            await asyncio.gather(*(run.result(REQUEST_S) for run in runs))


async def _until_connected(process: LaunchedProcess, log: Path, ends_at: float) -> None:
    while _READY not in (text := await asyncio.to_thread(log.read_text)):
        assert process.poll() is None, f"{log.stem} has ended: {text[-1000:]}"
        assert time.monotonic() < ends_at, "the start of the workers has exceeded its time limit"
        await asyncio.sleep(_POLL_S)


async def _idle_costs(nodes: Sequence[psutil.Process], options: argparse.Namespace) -> tuple[int, float]:
    """Return the resident bytes of all nodes, and their percent of a core."""
    await asyncio.sleep(options.settle)
    began, before_s = time.monotonic(), _cpu_s(nodes)
    await asyncio.sleep(options.idle)
    return sum(it.memory_info().rss for it in nodes), 100 * (_cpu_s(nodes) - before_s) / (time.monotonic() - began)


def _cpu_s(nodes: Sequence[psutil.Process]) -> float:
    return float(sum(sum(it.cpu_times()[:2]) for it in nodes))


@contextlib.asynccontextmanager
async def _worker(endpoint: str, names: Sequence[str]) -> AsyncIterator[fdn.Client]:
    async with fdn.Client(endpoint, timeout=REQUEST_S) as client:
        await asyncio.gather(*(client.work(app.tasks[name].function) for name in names))
        yield client


async def _work(endpoints: Sequence[str], is_victim: bool) -> None:
    """Run one worker for each endpoint, until the process is killed."""
    stuck.update(range(WAVE) if is_victim else ())
    async with contextlib.AsyncExitStack() as stack:
        for endpoint, first in zip(endpoints, itertools.cycle(range(len(TASK_NAMES)))):
            await stack.enter_async_context(_worker(endpoint, TASK_NAMES[first :: len(endpoints)]))
        print(_READY, flush=True)
        await asyncio.Future()


if __name__ == "__main__":
    settle_process()
    asyncio.run(_work(*json.loads(sys.argv[1])))
