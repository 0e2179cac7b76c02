"""Detects pauses of the machine itself, so that a benchmark does not blame them on the measured system.

A hypervisor suspends a virtual machine that has used its CPU share, and the kernel can hold a processor for longer than
a time slice. A small virtual machine under load paused for 4 ms ten times a second, and occasionally for 25 ms. Any
program is late by such a pause.

One probe process per processor sleeps for a millisecond at a time, at real-time priority. No ordinary program can delay
it, so a late wake-up is a pause of the machine. That priority needs root or CAP_SYS_NICE. Without it no pauses are
detected, and no delay is excused.

Run: `python -m fdn.bench.pauses PROCESSOR`. The probe prints `watching` once it runs, and the pauses as JSON when its
stdin closes.
"""

import contextlib
import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Final

from fdn.hosting.processes.launcher import launch

__all__ = ("Pause", "PauseDetector", "main", "merged", "paused_seconds")

Pause = tuple[float, float]  # start and end, in `time.monotonic` seconds

_SLEEP_S: Final = 0.001
_PAUSE_S: Final = 0.001  # a shorter delay is the normal overhead of the kernel or the probe
_PRIORITY: Final = 50


class PauseDetector:
    """A context manager that records the machine's pauses during its block.

    Attributes:
        watched: Whether the probes are running. It is set on entry.
        found: The pauses of all processors, sorted and merged. It is set on exit.
    """

    def __init__(self) -> None:
        self.watched = False
        self.found: list[Pause] = []
        self._probes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> "PauseDetector":
        processors = os.sched_getaffinity(0) if sys.platform == "linux" else ()
        commands = ([sys.executable, "-m", "fdn.bench.pauses", str(processor)] for processor in processors)
        self._probes = [launch(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for command in commands]
        outputs = [probe.stdout.readline() for probe in self._probes if probe.stdout is not None]
        self.watched = bool(outputs) and all(outputs)  # a probe without the permission prints nothing
        return self

    def __exit__(self, *exception: object) -> None:
        with contextlib.ExitStack() as ending:
            for probe in self._probes:
                ending.enter_context(probe)
            outputs = [probe.communicate()[0] for probe in self._probes]
        if self.watched:
            self.found = merged((began, ended) for each in outputs for began, ended in json.loads(each))


def merged(pauses: Iterable[Pause]) -> list[Pause]:
    """Return the pauses in order, with overlapping ones merged."""
    disjoint: list[Pause] = []
    for began, ended in sorted(pauses):
        if disjoint and began <= disjoint[-1][1]:
            disjoint[-1] = (disjoint[-1][0], max(disjoint[-1][1], ended))
        else:
            disjoint.append((began, ended))
    return disjoint


def paused_seconds(pauses: Sequence[Pause], began: float, ended: float) -> float:
    """Return the seconds of `pauses` that lie between two times. The pauses must not overlap: see `merged`."""
    return sum(max(0.0, min(until, ended) - max(since, began)) for since, until in pauses)


def main() -> None:
    """Watch the processor that the command line names."""
    os.sched_setaffinity(0, {int(sys.argv[1])})
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(_PRIORITY))
    except PermissionError:
        return
    sys.stdout.write("watching\n")
    sys.stdout.flush()
    pauses: list[Pause] = []
    now = time.monotonic()
    while not select.select([0], [], [], _SLEEP_S)[0]:
        due_at, now = now + _SLEEP_S, time.monotonic()
        if now - due_at > _PAUSE_S:
            pauses.append((due_at, now))
    sys.stdout.write(json.dumps(pauses))


if __name__ == "__main__":
    main()
