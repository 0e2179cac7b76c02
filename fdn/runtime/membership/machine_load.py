"""Detects an overloaded machine: far more runnable threads than processors."""

import os
from typing import Final

__all__ = ("RUNNABLE_PER_CORE", "is_overloaded")

RUNNABLE_PER_CORE: Final = 16  # a merely busy machine stays below this; many nodes that start at once exceed it
_CORES: Final = os.cpu_count() or 1


def is_overloaded() -> bool:
    """Return whether far more threads are runnable than there are processors. Always False outside Linux.

    It reads the instantaneous count, because the load average would follow a join storm too late.
    """
    try:
        descriptor = os.open("/proc/loadavg", os.O_RDONLY)  # a file object would double the cost
        try:
            runnable = int(os.read(descriptor, 128).split()[3].partition(b"/")[0])
        finally:
            os.close(descriptor)
    except (OSError, ValueError, IndexError):
        return False
    return runnable > RUNNABLE_PER_CORE * _CORES
