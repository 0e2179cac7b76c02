"""The load of `bench work`, for every system: a task or a workflow adds 1, an actor counts, and the client waits.

This module runs in the peers' environment too, so it imports neither fdn nor a peer.
"""

import asyncio
import contextlib
import itertools
import statistics
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import psutil

from tools.runs import announce

__all__ = ("IN_FLIGHT", "LoadMeter", "measure_async")

IN_FLIGHT: Final = 256


class LoadMeter:
    """Times tasks for `seconds`. Processor time covers the process `root` and its descendants."""

    def __init__(self, root: int, seconds: float) -> None:
        self._root = psutil.Process(root)
        self._cpu_s = self._used_s()
        self._began = time.perf_counter()
        self._ends = self._began + seconds
        self._times: list[float] = []

    def runs(self) -> bool:
        """Return whether another task may be submitted."""
        return time.perf_counter() < self._ends

    def count(self, began: float, value: int, result: object) -> None:
        """Record a task that was submitted with `value` at the time `began`, and check its result."""
        if result != value + 1:
            raise AssertionError(f"the task of {value} returned {result!r}")
        self._times.append(time.perf_counter() - began)

    def figures(self) -> dict[str, float]:
        """Return the rate, the processor time of a task, and the median time from submission to result."""
        count, took_s = len(self._times), time.perf_counter() - self._began
        return {
            "tasks": count,
            "per_s": round(count / took_s, 1),
            "cpu_ms": round((self._used_s() - self._cpu_s) / count * 1000, 3),
            "p50_ms": round(statistics.median(self._times) * 1000, 2),
        }

    def _used_s(self) -> float:
        used_s = 0.0
        for process in (self._root, *self._root.children(recursive=True)):
            with contextlib.suppress(psutil.Error):
                used_s += sum(process.cpu_times()[:4])
        return used_s


async def measure_async(
    root: int,
    seconds: float,
    task: Callable[[int], Awaitable[object]],
    workflow: Callable[[int], Awaitable[object]] | None = None,
    actor: Callable[[str], Awaitable[int]] | None = None,
) -> dict[str, Any]:
    """Measure each kind of work alone, and then `IN_FLIGHT` at once. Each caller of actors has an actor of its own."""

    async def keep(work: Callable[[int], Awaitable[object]], meter: LoadMeter) -> None:
        for value in itertools.takewhile(lambda _: meter.runs(), itertools.count()):
            meter.count(time.perf_counter(), value, await work(value))

    async def keep_counting(key: str, meter: LoadMeter) -> None:
        while actor is not None and meter.runs():
            began, before = time.perf_counter(), counts[key]
            counts[key] = await actor(key)
            meter.count(began, before, counts[key])

    async def lone_and_loaded(kind: str, caller: Callable[[int, LoadMeter], Awaitable[None]]) -> dict[str, Any]:
        figures = {}
        for name, in_flight, span_s in (
            ("warm", 8, seconds / 8),
            ("lone", 1, seconds / 2),
            ("loaded", IN_FLIGHT, seconds),
        ):
            meter = LoadMeter(root, span_s)
            await asyncio.gather(*(caller(number, meter) for number in range(in_flight)))
            if name != "warm":
                figures[name] = announce(f"{kind}, {name}", meter.figures())
        return figures

    result = await lone_and_loaded("task", lambda _, meter: keep(task, meter))
    if workflow is not None:
        result["workflow"] = await lone_and_loaded("workflow", lambda _, meter: keep(workflow, meter))
    if actor is not None:
        keys = [f"k{number}" for number in range(IN_FLIGHT)]
        counts = dict(zip(keys, await asyncio.gather(*map(actor, keys)), strict=True))
        result["actor"] = await lone_and_loaded("actor", lambda number, meter: keep_counting(keys[number], meter))
    return result
