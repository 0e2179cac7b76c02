"""Metrics of the process, its container and its disk. Reading them blocks."""

import contextlib
import os
import resource
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fdn.metrics.cgroup import container_values, number_after, read_words
from fdn.metrics.readings import MetricValues, Readings
from fdn.values.monotonic_clock import monotonic

__all__ = ("PROCESS_METRICS", "container_values", "process_readings")

PROCESS_METRICS: Final = {
    "fdn_process_cpu_seconds_total": "Processor time of the process.",
    "fdn_process_threads": "Threads of the process.",
    "fdn_process_open_fds": "Open file descriptors.",
    "fdn_process_max_fds": "Limit on open file descriptors.",
    "fdn_process_rss_bytes": "Resident memory.",
    "fdn_process_pss_bytes": "Resident memory, with shared pages divided among their processes.",
    "fdn_host_memory_available_bytes": "Memory that the machine can still provide.",
    "fdn_disk_free_bytes": "Free space on the file system of data_dir.",
    "fdn_disk_size_bytes": "Size of the file system of data_dir.",
    "fdn_container_memory_bytes": "Memory charged to the control group, page cache included.",
    "fdn_container_memory_working_bytes": "Memory of the limited control group, without the page cache.",
    "fdn_container_memory_limit_bytes": "Lowest memory limit of the control group and its parents.",
    "fdn_container_cpu_limit_cores": "Lowest processor quota of the control group and its parents.",
    "fdn_container_pids_limit": "Lowest limit on processes and threads of the control group and its parents.",
    "fdn_container_cpu_throttled_seconds_total": "Time for which the quota stopped the control group.",
}


class _Pss:
    """A cached reading of the process's proportional set size (PSS).

    The operating system walks every page to compute it, so a reading is reused for 1,000 times as long as it took.
    """

    _bytes, _expires_at = 0, 0.0

    def read(self) -> int:
        if monotonic() >= self._expires_at:
            began = time.thread_time()
            self._bytes = 1024 * number_after("Pss:", read_words("/proc/self/smaps_rollup"))
            self._expires_at = monotonic() + 1000 * (time.thread_time() - began)
        return self._bytes


_PSS: Final = _Pss()


def process_readings(data_dir: str) -> Readings:
    """Read what this platform offers. A value that cannot be read is left out."""
    values = {"process_cpu_seconds_total": time.process_time(), **container_values(Path("/"))}
    if (limit := resource.getrlimit(resource.RLIMIT_NOFILE)[0]) > 0:
        values["process_max_fds"] = limit
    with contextlib.suppress(OSError, ValueError):
        values.update(_linux_values() if sys.platform == "linux" else _portable_values())
    with contextlib.suppress(OSError):
        disk = os.statvfs(data_dir)
        values["disk_size_bytes"] = disk.f_blocks * disk.f_frsize
        values["disk_free_bytes"] = disk.f_bavail * disk.f_frsize
    return {
        name: MetricValues("counter" if name.endswith("_total") else "gauge", {(): value}, text)
        for name, text in PROCESS_METRICS.items()
        if (value := values.get(name.removeprefix("fdn_"))) is not None
    }


def _linux_values() -> Iterator[tuple[str, float]]:
    """Yield the values from /proc. Importing psutil would cost every node 1 MB."""
    status = read_words("/proc/self/status")
    yield "process_threads", number_after("Threads:", status)
    yield "process_open_fds", len(os.listdir("/proc/self/fd"))
    yield "process_rss_bytes", 1024 * number_after("VmRSS:", status)
    yield "host_memory_available_bytes", 1024 * number_after("MemAvailable:", read_words("/proc/meminfo"))
    yield "process_pss_bytes", _PSS.read()


def _portable_values() -> Iterator[tuple[str, float]]:
    import psutil

    with contextlib.suppress(psutil.Error):
        process = psutil.Process()
        yield "process_threads", process.num_threads()
        yield "process_open_fds", process.num_fds()
        yield "process_rss_bytes", process.memory_info().rss
        yield "host_memory_available_bytes", psutil.virtual_memory().available
