"""The load of `bench work`, for every system: a task adds 1, and the client waits for its result.

This module runs in the peers' environment too, so it imports neither fdn nor a peer.
"""

import collections
import concurrent.futures
import contextlib
import statistics
import time
from collections.abc import Callable
from typing import Any, Final

import psutil

__all__ = ("IN_FLIGHT", "LoadMeter", "measure_blocking")

IN_FLIGHT: Final = 256
_THREADS: Final = 4  # a blocking client waits for each sync, so one thread would leave the server idle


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


def measure_blocking(
    submit: Callable[[int], Any], result_of: Callable[[Any], object], root: int, seconds: float
) -> dict[str, Any]:
    """Measure lone tasks, and then `IN_FLIGHT` tasks at once, through a blocking client."""

    def keep(meter: LoadMeter, in_flight: int) -> None:
        pending: collections.deque[tuple[float, int, Any]] = collections.deque()
        value = 0
        while meter.runs() or pending:
            if meter.runs() and len(pending) < in_flight:
                value += 1
                pending.append((time.perf_counter(), value, submit(value)))
            elif pending:
                began, given, handle = pending.popleft()
                meter.count(began, given, result_of(handle))

    for value in range(10):
        result_of(submit(value))
    keep(meter := LoadMeter(root, seconds / 2), 1)
    lone, meter = meter.figures(), LoadMeter(root, seconds)
    with concurrent.futures.ThreadPoolExecutor(_THREADS) as threads:
        list(threads.map(keep, [meter] * _THREADS, [IN_FLIGHT // _THREADS] * _THREADS))
    return {"lone": lone, "loaded": meter.figures()}
