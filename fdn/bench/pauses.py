"""Detects pauses of the machine itself, so that a benchmark does not blame them on the measured system.

A virtual machine is stopped by its host once it has had its share of the real processors, and work inside the system's
kernel may hold one for longer than any time slice. Measured on a small one under load: 4 ms ten times a second, now and
then 25. Whatever waits then is late, however it is written.

One witness for each processor sleeps for a millisecond at a time, with real-time priority: no program can keep it
waiting, so what does was the machine. That takes the right to such a priority (root, or CAP_SYS_NICE); without it
nothing is known of pauses, and no delay is excused.

Run: `python -m fdn.bench.pauses PROCESSOR`. Says `watching` when it does, and at the end of its standard input the
pauses, as JSON.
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

__all__ = ("Pause", "Pauses", "main", "merged", "within")

Pause = tuple[float, float]  # from and until, as times of `time.monotonic`

_SLEEP_S: Final = 0.001
_PAUSE_S: Final = 0.001  # what is shorter is the system's own work, or the witness's
_PRIORITY: Final = 50


class Pauses:
    """Watches from the beginning of a block until its end.

    Attributes:
        watched: Whether there are witnesses; known within the block.
        found: The pauses of any processor, in order and apart from one another; known behind the block.
    """

    def __init__(self) -> None:
        self.watched = False
        self.found: list[Pause] = []
        self._witnesses: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> "Pauses":
        processors = os.sched_getaffinity(0) if sys.platform == "linux" else ()
        commands = ([sys.executable, "-m", "fdn.bench.pauses", str(processor)] for processor in processors)
        self._witnesses = [launch(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for command in commands]
        said = [witness.stdout.readline() for witness in self._witnesses if witness.stdout is not None]
        self.watched = bool(said) and all(said)  # one that may not watch says nothing
        return self

    def __exit__(self, *exception: object) -> None:
        with contextlib.ExitStack() as ending:
            for witness in self._witnesses:
                ending.enter_context(witness)
            said = [witness.communicate()[0] for witness in self._witnesses]
        if self.watched:
            self.found = merged((began, ended) for each in said for began, ended in json.loads(each))


def merged(pauses: Iterable[Pause]) -> list[Pause]:
    """Return the pauses in order, with overlapping ones merged."""
    apart: list[Pause] = []
    for began, ended in sorted(pauses):
        if apart and began <= apart[-1][1]:
            apart[-1] = (apart[-1][0], max(apart[-1][1], ended))
        else:
            apart.append((began, ended))
    return apart


def within(pauses: Sequence[Pause], began: float, ended: float) -> float:
    """Seconds of `pauses`, as `merged` gives them, that lie between two times."""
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
