"""A process that emits ticks on a fixed schedule, to pace the load of an open-loop benchmark.

A benchmark that sends, waits and sends again suffers from coordinated omission. It records a stall of one second as one
slow request, and omits the thousand that were due meanwhile. Here the schedule is fixed at the start, and each latency
counts from the request's due time, whichever side was late.

The metronome is a separate process, because a timer on the measured event loop is as late as that loop. Such a timer
also adds up to a millisecond, since epoll counts in milliseconds. The same process paces libraries in other languages.

Run: `python -m fdn.bench.metronome RATE SECONDS`. For each tick it writes the due time in nanoseconds of the monotonic
clock, as an unsigned big-endian integer of eight bytes. The first value is the start time, and is not a tick.
"""

import contextlib
import os
import struct
import subprocess
import sys
import time
from typing import Final

from fdn.hosting.processes.launcher import launch

__all__ = ("RATE_MAX", "Metronome", "command", "main")

RATE_MAX: Final = 10_000.0  # one process cannot keep a faster schedule
_TICK: Final = struct.Struct("!Q")
_READ_BYTES: Final = 64 * 1024
_LEAD_NS: Final = 20_000_000  # time for the reader to get ready
_NICE: Final = -10  # applied if permitted: the metronome's lateness would count against the measured library


def command(rate: float, seconds: float) -> list[str]:
    """Return the command line that starts a metronome process."""
    return [sys.executable, "-m", "fdn.bench.metronome", f"{rate:g}", f"{seconds:g}"]


class Metronome:
    """A handle on a metronome process. Ticks begin 20 ms after it starts, so create it just before the round.

    Args:
        rate: Ticks a second, at most `RATE_MAX`.
        seconds: How long it ticks.

    Attributes:
        begins_at: The `time.monotonic` time at which the first tick is due.
    """

    def __init__(self, rate: float, seconds: float) -> None:
        self._rest = b""
        self._process = launch(command(rate, seconds), stdout=subprocess.PIPE)
        beginning = os.read(self.fileno(), _TICK.size)  # written atomically, so one read gets all of it
        self.begins_at = _TICK.unpack(beginning)[0] / 1e9

    def __enter__(self) -> "Metronome":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def fileno(self) -> int:
        """Return the descriptor to poll. It is readable when a tick has arrived, or the metronome has ended."""
        assert self._process.stdout is not None
        return self._process.stdout.fileno()

    def read(self) -> list[float] | None:
        """Block for the next ticks, and return their `time.monotonic` due times. Return None after the last tick."""
        data = os.read(self.fileno(), _READ_BYTES)
        if not data:
            return None
        data = self._rest + data
        whole = len(data) - len(data) % _TICK.size
        self._rest = data[whole:]
        return [at / 1e9 for (at,) in _TICK.iter_unpack(data[:whole])]

    def close(self) -> None:
        """Stop the process. Idempotent."""
        self._process.close()


def main() -> None:
    """Emit ticks at the rate and for the seconds that the command line gives."""
    rate, seconds = float(sys.argv[1]), float(sys.argv[2])
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, _NICE)
    with contextlib.suppress(BrokenPipeError):
        _tick(rate, round(rate * seconds))


def _tick(rate: float, count: int) -> None:
    first = time.monotonic_ns() + _LEAD_NS
    os.write(1, _TICK.pack(first))
    number = 0
    while number < count:
        now = time.monotonic_ns()
        due = b""
        while number < count and (at := first + round(number * 1e9 / rate)) <= now:
            due += _TICK.pack(at)
            number += 1
        if due:
            os.write(1, due)
        else:
            time.sleep((at - now) / 1e9)


if __name__ == "__main__":
    main()
    # Skip the interpreter's shutdown: it takes 10 ms of CPU at raised priority, while the last replies are in flight.
    os._exit(0)
