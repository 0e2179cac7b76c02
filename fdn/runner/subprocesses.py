"""Kills the subprocesses of a thread, which no interrupt reaches while it waits for one. It needs Linux's `/proc`."""

import contextlib
import os
import signal
import threading
import time
from pathlib import Path
from typing import Final

__all__ = ("kill_subprocesses",)

_START_TIME: Final = 19  # the index of `starttime` among the fields that follow the name in /proc/PID/stat


def kill_subprocesses(thread: int, age_s: float) -> None:
    """Kill the processes that a thread has started in the last `age_s` seconds, with their descendants.

    An older process belongs to an earlier call on that thread.
    """
    native_ids = (it.native_id for it in threading.enumerate() if it.ident == thread)
    for pid in (it for native_id in native_ids for it in _children("self", str(native_id))):
        with contextlib.suppress(OSError):  # the process has ended
            tick_s = 1 / os.sysconf("SC_CLK_TCK")
            ticks = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[_START_TIME])
            if time.clock_gettime(time.CLOCK_BOOTTIME) - (ticks + 2) * tick_s <= age_s:  # `ticks` is rounded down
                _kill_tree(pid)


def _kill_tree(pid: int) -> None:
    with contextlib.suppress(OSError):
        os.kill(pid, signal.SIGSTOP)  # so that it starts no further process
        for child in _children(str(pid), "*"):
            _kill_tree(child)
        os.kill(pid, signal.SIGKILL)


def _children(process: str, threads: str) -> list[int]:
    """Return the children of a process's threads whose ids match a pattern."""
    children: list[int] = []
    with contextlib.suppress(OSError):
        for file in Path("/proc", process, "task").glob(f"{threads}/children"):
            with contextlib.suppress(OSError):  # the thread has ended
                children += map(int, file.read_bytes().split())
    return children
