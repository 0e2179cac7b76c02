"""The interface of timer schedules, and the fixed interval. Pure: the caller passes the time.

Cron schedules are in `fdn.runtime.clocks.cron`.
"""

import math
from typing import Final, Protocol

from fdn.errors import ConfigError

__all__ = ("Interval", "Schedule")

_PERIOD_S_MIN: Final = 0.001
_PERIOD_S_MAX: Final = 86_400.0 * 366


class Schedule(Protocol):
    """The due times of a recurring timer.

    Attributes:
        by_wall_clock: Whether the times are wall times in seconds since 1970, which may step. Otherwise they are
            monotonic.
        fixed_time: Whether the schedule names times of the day, which must not run twice when the clock goes back.
    """

    by_wall_clock: bool
    fixed_time: bool

    def first(self, now: float) -> float:
        """Return the first due time after `now`."""
        ...

    def after(self, due: float, now: float) -> tuple[float, int]:
        """Return the next due time after both `due` and `now`, and the number of due times missed in between."""
        ...


class Interval:
    """A fixed-rate schedule: every `period_s` seconds. A late run does not delay the later runs."""

    by_wall_clock = False
    fixed_time = False

    def __init__(self, period_s: float) -> None:
        if not _PERIOD_S_MIN <= period_s <= _PERIOD_S_MAX:
            raise ConfigError(
                f"a period of {period_s:g} s; expected {_PERIOD_S_MIN:g} to {_PERIOD_S_MAX:.0f}",
                hint='such as 30, "30s" or "1h30m"',
            )
        self.period_s = period_s

    def __str__(self) -> str:
        return f"every {self.period_s:g}s"

    def first(self, now: float) -> float:
        return now + self.period_s

    def after(self, due: float, now: float) -> tuple[float, int]:
        missed = max(0, math.floor((now - due) / self.period_s))
        return due + (missed + 1) * self.period_s, missed
