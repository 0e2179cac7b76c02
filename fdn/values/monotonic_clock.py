"""The clock of fdn's timers and time limits. It reads as `time.monotonic` does, and keeps running under freezegun."""

import functools
import time
from collections.abc import Callable
from typing import Final

__all__ = ("monotonic",)

# On macOS, `time.monotonic` reads `CLOCK_UPTIME_RAW`.
monotonic: Final[Callable[[], float]] = functools.partial(
    time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
)
