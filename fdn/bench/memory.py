"""Measures the memory of processes over time, and its growth."""

import contextlib
import statistics
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import psutil

__all__ = ("MemoryWatch", "slope")

_INTERVAL_S: Final = 0.1
_SAMPLES_MAX: Final = 100_000


class MemoryWatch:
    """A context manager that samples the resident memory of processes ten times a second, from a thread.

    Args:
        pids: Process ids, by the names under which they are reported.
    """

    def __init__(self, pids: Mapping[str, int]) -> None:
        self._processes = {name: psutil.Process(pid) for name, pid in pids.items()}
        self._samples: dict[str, list[tuple[float, int]]] = {name: [] for name in pids}
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="fdn-bench-memory", daemon=True)

    def __enter__(self) -> "MemoryWatch":
        self._read()
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()
        self._thread.join()
        self._read()

    def report(self, since: float = 0.0) -> dict[str, dict[str, Any]]:
        """Return each process's `begin_mib`, `end_mib`, `peak_mib` and `slope_kib_s` since the monotonic `since`."""
        return {name: _report([one for one in of if one[0] >= since] or of) for name, of in self._samples.items()}

    def _watch(self) -> None:
        while not self._stopped.wait(_INTERVAL_S):
            self._read()

    def _read(self) -> None:
        for name, process in self._processes.items():
            samples = self._samples[name]
            with contextlib.suppress(psutil.Error):  # the process has exited
                if len(samples) < _SAMPLES_MAX:
                    samples.append((time.monotonic(), process.memory_info().rss))


def slope(points: Sequence[tuple[float, float]]) -> float:
    """Return the least-squares slope of `points`, or 0.0 if they have fewer than two distinct x values."""
    if len({x for x, _ in points}) < 2:
        return 0.0
    return statistics.linear_regression([x for x, _ in points], [y for _, y in points]).slope


def _report(samples: Sequence[tuple[float, int]]) -> dict[str, Any]:
    mib = [bytes_ / 2**20 for _, bytes_ in samples]
    return {
        "begin_mib": round(mib[0], 1),
        "end_mib": round(mib[-1], 1),
        "peak_mib": round(max(mib), 1),
        "slope_kib_s": round(slope(samples) / 1024, 1),
    }
