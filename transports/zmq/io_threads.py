"""Finds the I/O threads of a ZeroMQ context and sets their nice value.

libzmq has no option for this. Its threads are found by their names, which can include a number for each context.
"""

import itertools
import logging
import os
from pathlib import Path
from typing import Final

import zmq

__all__ = ("io_threads", "name_threads", "set_nice")

logger = logging.getLogger(__name__)

_TASKS: Final = Path("/proc/self/task")
_numbers = itertools.count(1)


def name_threads(context: "zmq.Context[zmq.Socket[bytes]]") -> int:
    """Put a unique number into the names of a context's threads, and return it. Call it before the first socket."""
    number = next(_numbers)
    context.set(zmq.THREAD_NAME_PREFIX, number)
    return number


def io_threads(number: int) -> list[int]:
    """Return the system's ids of the I/O threads with this number; none before the first socket, or without /proc."""
    found = []
    for task in _TASKS.iterdir() if _TASKS.is_dir() else ():
        try:
            name = (task / "comm").read_text(encoding="ascii", errors="replace").strip()
        except OSError:  # the thread has just ended
            continue
        if name.startswith(f"{number}/ZMQbg/IO/"):
            found.append(int(task.name))
    return sorted(found)


def set_nice(number: int, nice: int, count: int) -> bool:
    """Set the nice value (1 to 19) of the I/O threads with this number.

    Returns:
        Whether all `count` threads were found. A thread starts with the first socket and names itself some time later,
        so the caller may have to retry.
    """
    threads = io_threads(number)
    for thread in threads:
        try:
            os.setpriority(os.PRIO_PROCESS, thread, nice)
        except OSError as error:
            logger.warning("the I/O thread %d cannot be given the nice value %d: %s", thread, nice, error)
    return len(threads) >= count
