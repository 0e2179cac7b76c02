"""Reads the limits and the usage of this process's Linux control group (cgroup). The file reads block."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

__all__ = ("container_values", "number_after", "read_words")

_UNLIMITED: Final = 2**62


def container_values(root: Path) -> dict[str, float]:
    """Read the limits and usage of this process's control group, version 1 or 2, below the file system `root`."""
    values: dict[str, float] = {}
    for line in read_words(f"{root}/proc/self/cgroup"):
        controllers, _, path = line.partition(":")[2].partition(":")
        if not {"", "cpu", "memory", "pids"} & set(controllers.split(",")):
            continue
        # `Path` would intern these names in each sample, until Python doubles its table of interned strings.
        names, mount = path.rstrip("/").split("/"), f"{root}/sys/fs/cgroup/{controllers}"
        if not os.path.isdir(mount):  # the line `cpuacct,cpu` belongs to the folder `cpu,cpuacct`
            mount = f"{root}/sys/fs/cgroup/{','.join(sorted(controllers.split(',')))}"
        # Walk from the process's own group up to the root. The innermost usage and the tightest limit win.
        for group in ("/".join(names[:depth]) for depth in range(len(names), 0, -1)):
            with contextlib.suppress(ValueError, IndexError, ZeroDivisionError):
                for name, value in _group_values(mount + group):
                    if "limit" not in name:
                        values.setdefault(name, value)
                    elif 0 < value < values.get(name, _UNLIMITED):
                        values[name] = value
                        if "memory" in name:  # all processes below that group share its limit
                            values.update(_working_memory(mount + group))
    return values


def _group_values(folder: str) -> Iterator[tuple[str, float]]:
    for name, files in (
        ("container_memory_bytes", ("memory.current", "memory.usage_in_bytes")),
        ("container_memory_limit_bytes", ("memory.max", "memory.high", "memory.limit_in_bytes")),
        ("container_pids_limit", ("pids.max",)),
    ):
        yield from ((name, int(word)) for file in files for word in read_words(f"{folder}/{file}") if word != "max")
    quota = read_words(f"{folder}/cpu.max") or read_words(f"{folder}/cpu.cfs_quota_us") + read_words(
        f"{folder}/cpu.cfs_period_us"
    )
    if quota and quota[0] != "max":
        yield "container_cpu_limit_cores", int(quota[0]) / int(quota[1])
    stat = read_words(f"{folder}/cpu.stat")
    for key, per_second in (("throttled_usec", 1e6), ("throttled_time", 1e9)):
        if key in stat:
            yield "container_cpu_throttled_seconds_total", number_after(key, stat) / per_second


def _working_memory(folder: str) -> Iterator[tuple[str, float]]:
    """Yield a group's working set: its charged memory without the file cache."""
    charged = read_words(f"{folder}/memory.current") or read_words(f"{folder}/memory.usage_in_bytes")
    stat = read_words(f"{folder}/memory.stat")
    prefix = "total_" if "total_inactive_file" in stat else ""  # version 1 counts the subgroups only under this prefix
    if charged and f"{prefix}inactive_file" in stat:
        lists = (f"{prefix}{name}_file" for name in ("inactive", "active"))
        cache = sum(number_after(key, stat) for key in lists if key in stat)
        yield "container_memory_working_bytes", max(0, int(charged[0]) - cache)


def number_after(key: str, words: list[str]) -> int:
    """Return the number that follows `key`."""
    return int(words[words.index(key) + 1])


def read_words(path: str) -> list[str]:
    """Return the words of a file, or none if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().decode(errors="surrogateescape").split()
    except OSError:
        return []
