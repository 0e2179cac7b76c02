"""Metrics of the process, its container and its disk. Reading them blocks."""

import contextlib
import os
import resource
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fdn.metrics.readings import MetricValues, Readings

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
_UNLIMITED: Final = 2**62


class _Pss:
    """The kernel walks every page to compute PSS, so a large process reuses a reading for 1,000 times its cost."""

    _bytes, _expires_at = 0, 0.0

    def read(self) -> int:
        if time.monotonic() >= self._expires_at:
            began = time.thread_time()
            self._bytes = 1024 * _number_after("Pss:", _words("/proc/self/smaps_rollup"))
            self._expires_at = time.monotonic() + 1000 * (time.thread_time() - began)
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
    """Read /proc directly: psutil would cost every node 1 MB."""
    status = _words("/proc/self/status")
    yield "process_threads", _number_after("Threads:", status)
    yield "process_open_fds", len(os.listdir("/proc/self/fd"))
    yield "process_rss_bytes", 1024 * _number_after("VmRSS:", status)
    yield "host_memory_available_bytes", 1024 * _number_after("MemAvailable:", _words("/proc/meminfo"))
    yield "process_pss_bytes", _PSS.read()


def _portable_values() -> Iterator[tuple[str, float]]:
    import psutil

    with contextlib.suppress(psutil.Error):
        process = psutil.Process()
        yield "process_threads", process.num_threads()
        yield "process_open_fds", process.num_fds()
        yield "process_rss_bytes", process.memory_info().rss
        yield "host_memory_available_bytes", psutil.virtual_memory().available


def container_values(root: Path) -> dict[str, float]:
    """Read the limits and usage of this process's control group, version 1 or 2, below the file system `root`."""
    values: dict[str, float] = {}
    for line in _words(f"{root}/proc/self/cgroup"):
        controllers, _, path = line.partition(":")[2].partition(":")
        if not {"", "cpu", "memory", "pids"} & set(controllers.split(",")):
            continue
        own, mount = Path(path.lstrip("/")), f"{root}/sys/fs/cgroup/{controllers}"
        if not os.path.isdir(mount):  # the line `cpuacct,cpu` belongs to the folder `cpu,cpuacct`
            mount = f"{root}/sys/fs/cgroup/{','.join(sorted(controllers.split(',')))}"
        for group in (own, *own.parents):
            with contextlib.suppress(ValueError, IndexError, ZeroDivisionError):
                for name, value in _group_values(f"{mount}/{group}"):
                    if "limit" not in name:
                        values.setdefault(name, value)
                    elif 0 < value < values.get(name, _UNLIMITED):
                        values[name] = value
                        if "memory" in name:  # all processes below that group share its limit
                            values.update(_working_memory(f"{mount}/{group}"))
    return values


def _group_values(folder: str) -> Iterator[tuple[str, float]]:
    for name, files in (
        ("container_memory_bytes", ("memory.current", "memory.usage_in_bytes")),
        ("container_memory_limit_bytes", ("memory.max", "memory.high", "memory.limit_in_bytes")),
        ("container_pids_limit", ("pids.max",)),
    ):
        yield from ((name, int(word)) for file in files for word in _words(f"{folder}/{file}") if word != "max")
    quota = _words(f"{folder}/cpu.max") or _words(f"{folder}/cpu.cfs_quota_us") + _words(f"{folder}/cpu.cfs_period_us")
    if quota and quota[0] != "max":
        yield "container_cpu_limit_cores", int(quota[0]) / int(quota[1])
    stat = _words(f"{folder}/cpu.stat")
    for key, per_second in (("throttled_usec", 1e6), ("throttled_time", 1e9)):
        if key in stat:
            yield "container_cpu_throttled_seconds_total", _number_after(key, stat) / per_second


def _working_memory(folder: str) -> Iterator[tuple[str, float]]:
    charged = _words(f"{folder}/memory.current") or _words(f"{folder}/memory.usage_in_bytes")
    stat = _words(f"{folder}/memory.stat")
    prefix = "total_" if "total_inactive_file" in stat else ""  # version 1 counts the subgroups only under this prefix
    if charged and f"{prefix}inactive_file" in stat:
        lists = (f"{prefix}{name}_file" for name in ("inactive", "active"))
        cache = sum(_number_after(key, stat) for key in lists if key in stat)
        yield "container_memory_working_bytes", max(0, int(charged[0]) - cache)


def _number_after(key: str, words: list[str]) -> int:
    return int(words[words.index(key) + 1])


def _words(path: str) -> list[str]:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().decode(errors="surrogateescape").split()
    except OSError:
        return []
