"""Detects an overloaded machine: far more runnable threads than processors."""

import os
from typing import Final

__all__ = ("RUNNABLE_PER_CORE", "is_busy", "is_overloaded")

RUNNABLE_PER_CORE: Final = 16  # a merely busy machine stays below this; many nodes that start at once exceed it
_BUSY_PER_CORE: Final = 2
_CORES: Final = os.cpu_count() or 1


def is_overloaded() -> bool:
    """Return whether far more threads are runnable than there are processors. Always False outside Linux."""
    return _runnable() > RUNNABLE_PER_CORE * _CORES


def is_busy() -> bool:
    """Return whether threads queue for every processor. Always False outside Linux.

    Nodes that share a process may starve without an overload, because a thread that waits for the GIL is not runnable.
    """
    return _runnable() > _BUSY_PER_CORE * _CORES


def _runnable() -> int:
    """Return the instantaneous count of runnable threads. The load average would follow a join storm too late."""
    try:
        descriptor = os.open("/proc/loadavg", os.O_RDONLY)  # a file object would double the cost
        try:
            return int(os.read(descriptor, 128).split()[3].partition(b"/")[0])
        finally:
            os.close(descriptor)
    except OSError, ValueError, IndexError:
        return 0
