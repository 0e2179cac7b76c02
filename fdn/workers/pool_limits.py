"""The validated size and limits of a pool. This module imports little, so that a decorator can use it."""

import math
import os
import re
from pathlib import Path
from typing import Any, NamedTuple

from fdn.errors import ConfigError
from fdn.values.durations import Duration, to_seconds
from fdn.values.units import parse_size

__all__ = ("PoolLimits", "cores", "pool_limits")


class PoolLimits(NamedTuple):
    """The checked options of a pool. None means no limit. With `processes_min`, `processes` is the upper bound."""

    processes: int = 0
    threads: int = 0
    timeout: float | None = None
    memory: int | None = None
    recycle_after: int | None = None
    processes_min: int | None = None

    @property
    def size(self) -> int:
        """The number of workers."""
        return self.processes or self.threads


def cores() -> int:
    """Return the number of cores that this process may use, within its affinity and the quotas of its cgroups."""
    from fdn.metrics.cgroup import container_values

    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(count, math.ceil(container_values(Path("/")).get("container_cpu_limit_cores", count)))


def pool_limits(
    name: str,
    processes: int | str = 0,
    threads: int | str = 0,
    timeout: Duration | None = None,
    memory: int | str | None = None,
    recycle_after: int | None = None,
) -> PoolLimits:
    """Check the options of the pool `name`. `processes="auto"` means one process for each core, and "2..8" a range.

    Raises:
        ConfigError: An option is invalid, or needs `processes`.
    """
    processes_min, processes = _bounds(name, processes)
    threads = _count(name, "threads", threads)
    if processes and threads:
        raise ConfigError(
            f"{name}: processes={processes} and threads={threads} exclude each other",
            hint="use processes for code that computes, and threads for code that waits",
        )
    timeout_s = to_seconds("timeout", timeout, error=ConfigError)
    try:
        size = None if memory is None else parse_size(memory) if isinstance(memory, str) else int(memory)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{name}: memory={memory!r}: {error}") from None
    if size is not None and size < 1024 * 1024:
        raise ConfigError(f"{name}: memory={memory!r} is less than 1MiB", hint='add a unit, such as "512MiB"')
    if timeout_s is not None and timeout_s <= 0:
        raise ConfigError(f"{name}: timeout={timeout!r}; expected a duration above 0", hint="pass None for no limit")
    runs = _count(name, "recycle_after", recycle_after) or None
    if not processes and (size or runs):
        option = "memory" if size else "recycle_after"
        raise ConfigError(f"{name}: {option} applies only to worker processes", hint="add processes=1 or more")
    return PoolLimits(processes, threads, timeout_s, size, runs, processes_min)


def _bounds(name: str, value: Any) -> tuple[int | None, int]:
    """Return the lower bound of `processes`, or None for a fixed number, and the upper bound."""
    sides = value if isinstance(value, tuple | list) else re.split(r"(?<=\w)\s*(?:\.\.\.?|-)\s*(?=\w)", str(value or 0))
    if len(sides) != 2:
        return None, _count(name, "processes", value)
    low, high = (_count(name, "processes", side) for side in sides)
    if not high or (low > high and "auto" not in str(value).lower()):
        raise ConfigError(
            f"{name}: processes={value!r}; expected the lower bound first", hint='write a range as "2..8"'
        )
    return low, max(low, high)


def _count(name: str, option: str, value: Any) -> int:
    text = str(value or 0).strip().lower()
    if text == "auto" and option != "recycle_after":
        return cores()
    if not text.isdecimal():
        other = "" if option == "recycle_after" else ', or "auto" for the number of cores'
        raise ConfigError(f"{name}: {option}={value!r}; expected at least 0, as a whole number{other}")
    return int(text)
