"""Timer schedules, and the fixed interval. Pure: the caller passes the time. `fdn.runtime.clocks.cron` has cron."""

import math
from typing import Final, Protocol

from fdn.errors import ConfigError

__all__ = ("Interval", "Schedule")

_PERIOD_S_MIN: Final = 0.001
_PERIOD_S_MAX: Final = 86_400.0 * 366


class Schedule(Protocol):
    """When something is due.

    Attributes:
        by_wall_clock: Whether times are seconds since 1970, a clock that an operator may set, or a monotonic clock's.
        fixed_time: Whether it names times of the day, which must not be repeated when the clock goes back.
    """

    by_wall_clock: bool
    fixed_time: bool

    def first(self, now: float) -> float:
        """When it is due for the first time after `now`."""
        ...

    def after(self, due: float, now: float) -> tuple[float, int]:
        """When it is due next, later than both `due` and `now`, and how often it was due in between."""
        ...


class Interval:
    """Every `period_s` seconds, on the grid that begins with the first: a late run does not move the later ones."""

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
