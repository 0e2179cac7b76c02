"""The figures of worker processes, each beside its alternative in the same run.

`python3 -m tools.benches.work_workers [--quick]` prints them as JSON, and `tools bench work` includes them.
"""

import asyncio
import concurrent.futures
import difflib
import gc
import json
import multiprocessing
import os
import random
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import numpy
import psutil

import fdn
from fdn.workers.pool import WorkerPool
from tools.runs import announce

__all__ = ("measure",)

_WORKERS: Final = 5  # for the comparison of memory
_ARRAY_BYTES: Final = 16 * 1024 * 1024
_HEAP_OBJECTS: Final = 2_000_000
_SPAWN: Final = multiprocessing.get_context("spawn")
_BIND: Final = "tcp://127.0.0.1:0"


def measure(quick: bool = False) -> dict[str, float]:
    """Return the figures. `quick` takes fewer samples."""
    figures: dict[str, float] = {}
    for part in (_start_and_memory, _array, _loop_gap, _collection, _map):
        for name, value in asyncio.run(part(quick)).items():
            figures[name] = announce(name, round(value, 3))
    return figures


def _collected_pid(pause_s: float) -> int:
    gc.collect()
    time.sleep(pause_s)
    return os.getpid()


def _echo(array: Any) -> Any:
    return array


def _compare(seed: int) -> float:
    """A real job in pure Python: the similarity of two texts of 3,000 words."""
    rng = random.Random(seed)
    one, other = ([str(rng.randrange(120)) for _ in range(3000)] for _ in range(2))
    return difflib.SequenceMatcher(None, one, other).ratio()


class _Heap:
    def __init__(self) -> None:
        self._objects = [[number] for number in range(_HEAP_OBJECTS)]

    def collect(self) -> None:
        gc.collect()


async def _timed_ms(work: Callable[[], Awaitable[Any]]) -> float:
    began = time.perf_counter()
    await work()
    return 1000 * (time.perf_counter() - began)


async def _start_and_memory(quick: bool) -> dict[str, float]:
    """Both kinds of worker have imported this module, with numpy and fdn, and have run a full collection."""
    loop, pool = asyncio.get_running_loop(), WorkerPool(_collected_pid, processes=_WORKERS)
    fresh = WorkerPool(os.getpid, processes=1, recycle_after=1)
    try:
        cold_ms = await _timed_ms(lambda: pool.run(0))
        starts = [await _timed_ms(fresh.run) for _ in range(10 if quick else 50)]
        await pool.warm()
        forked = set(await asyncio.gather(*(pool.run(0.1) for _ in range(_WORKERS))))
        with concurrent.futures.ProcessPoolExecutor(_WORKERS, _SPAWN) as spawner:
            spawned: set[int] = set()
            while len(spawned) < _WORKERS:
                calls = (loop.run_in_executor(spawner, _collected_pid, 0.3) for _ in range(_WORKERS))
                spawned.update(await asyncio.gather(*calls))
            server = psutil.Process(min(forked)).ppid()
            ours, theirs, server_mb = (
                statistics.mean(psutil.Process(pid).memory_full_info().pss for pid in pids) / 1e6
                for pids in (forked, spawned, [server])
            )
    finally:
        await asyncio.gather(pool.close(), fresh.close())
    return {
        "worker_start_ms": statistics.median(starts),
        "first_worker_start_ms": cold_ms,
        "worker_pss_mb": ours,
        "forkserver_pss_mb": server_mb,
        "spawned_pss_mb": theirs,
        "pss_below_spawned_percent": 100 * (1 - ours / theirs),
    }


async def _array(quick: bool) -> dict[str, float]:
    """The array is in private memory, and the caller reads every page of the result."""
    loop, pool = asyncio.get_running_loop(), WorkerPool(_echo, processes=1)
    array = numpy.arange(_ARRAY_BYTES // 8, dtype=float)

    async def trip(send: Callable[[], Awaitable[Any]]) -> None:
        if ((await send())[::512] != array[::512]).any():
            raise AssertionError("the array came back changed")

    try:
        with concurrent.futures.ProcessPoolExecutor(1, _SPAWN) as spawner:
            turns = [
                (
                    await _timed_ms(lambda: trip(lambda: pool.run(array))),
                    await _timed_ms(lambda: trip(lambda: loop.run_in_executor(spawner, _echo, array))),
                )
                for _ in range(7 if quick else 32)
            ]
    finally:
        await pool.close()
    shared, pickled = map(statistics.median, zip(*turns[2:], strict=True))
    return {"array_ms": shared, "array_by_pickle_ms": pickled, "array_to_pickle": pickled / shared}


async def _longest_ms(step: Callable[[], Awaitable[Any]], work: Awaitable[Any]) -> float:
    """Repeat `step` beside `work`, and return its longest duration."""
    working, longest = asyncio.ensure_future(work), 0.0
    while not working.done():
        longest = max(longest, await _timed_ms(step))
    await working
    return longest


async def _loop_gap(quick: bool) -> dict[str, float]:
    """The longest time between two turns of a timer of 1 ms, beside a service that computes without a pause."""
    app, figures = fdn.App(), {}
    app.service("loop")(_compare)
    app.service("process", processes=1)(_compare)
    async with fdn.Node(app, bind=_BIND) as node:

        async def compute(service: str) -> None:
            for seed in range(20 if quick else 60):
                await node.call(service, seed)

        for service, name in (("process", "loop_gap_ms"), ("loop", "loop_gap_without_workers_ms")):
            figures[name] = await _longest_ms(lambda: asyncio.sleep(0.001), compute(service))
    return figures


async def _collection(quick: bool) -> dict[str, float]:
    """A bystander's slowest call while another service collects a large heap: on a thread, or in a worker."""
    pauses = []
    for options in ({"processes": 1}, {"threads": 1}):
        app = fdn.App()
        app.service("heap", **options)(_Heap)  # type: ignore[arg-type]
        app.service("bystander")(_echo)
        async with fdn.Node(app, bind=_BIND) as node:

            async def ask(node: fdn.Node = node) -> None:
                await asyncio.sleep(0.001)
                await node.call("bystander", 1)

            rounds = [await _longest_ms(ask, node.call("heap.collect", timeout=60)) for _ in range(3 if quick else 9)]
            pauses.append(statistics.median(rounds))
    return {
        "bystander_pause_ms": pauses[0],
        "bystander_pause_with_thread_ms": pauses[1],
        "bystander_sees_less_percent": 100 * (1 - pauses[0] / pauses[1]),
    }


async def _map(quick: bool) -> dict[str, float]:
    """A plain loop, `node.map` on two workers, and the standard library's pool as the machine's ceiling, in turns."""
    app, seeds, turns = fdn.App(), range(30 if quick else 100), []
    app.service("compare", processes=2)(_compare)
    async with fdn.Node(app, bind=_BIND) as node:
        with concurrent.futures.ProcessPoolExecutor(2, _SPAWN) as spawner:
            await asyncio.to_thread(list, spawner.map(_collected_pid, [0.3, 0.3]))
            for _ in range(1 if quick else 3):
                marks = [time.perf_counter()]
                expected = await asyncio.to_thread(list, map(_compare, seeds))
                marks.append(time.perf_counter())
                found = [ratio async for ratio in node.map(_compare, seeds)]
                marks.append(time.perf_counter())
                await asyncio.to_thread(list, spawner.map(_compare, seeds))
                marks.append(time.perf_counter())
                if found != expected:
                    raise AssertionError("node.map returned other results than a plain loop")
                serial_s, mapped_s, pooled_s = numpy.diff(marks).tolist()
                turns.append((serial_s / mapped_s, serial_s / pooled_s))
    ours, ceiling = map(statistics.median, zip(*turns, strict=True))
    return {"map_speedup": ours, "process_pool_speedup": ceiling}


if __name__ == "__main__":
    from tools.benches import work_workers  # by its name, so that both kinds of worker import the same module

    print(json.dumps(work_workers.measure("--quick" in sys.argv), indent=2))
