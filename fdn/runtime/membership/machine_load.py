"""Detects an overloaded machine: far more runnable threads than processors."""

import os
from typing import Final

__all__ = ("RUNNABLE_PER_CORE", "is_overloaded")

RUNNABLE_PER_CORE: Final = 16  # a busy machine stays below it; a crowd of processes does not
_CORES: Final = os.cpu_count() or 1


def is_overloaded() -> bool:
    """Read the number of runnable threads. The load average would follow a crowd too late. False outside Linux."""
    try:
        with open("/proc/loadavg", "rb", buffering=0) as file:
            runnable = int(file.read(128).split()[3].partition(b"/")[0])
    except (OSError, ValueError, IndexError):
        return False
    return runnable > RUNNABLE_PER_CORE * _CORES
