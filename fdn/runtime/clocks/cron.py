"""When a timer is due by a cron expression. Pure: the clock's reading is handed in.

In a module of its own, so that apps without such a timer do not pay for its imports.
"""

import datetime
import zoneinfo
from collections.abc import Iterator
from typing import Final

import cronsim

from fdn.errors import ConfigError

__all__ = ("Cron",)

_MISSED_MAX: Final = 1000  # a machine that slept for a month is not walked through second by second


class Cron:
    """By a cron expression of five fields (minute, hour, day of month, month, day of week), or six with seconds first.

    What it means is what Debian's cron makes of it, also when the clocks change: a job at a fixed time that the change
    leaps over runs right after it, and one in the hour that comes twice runs once.

    Args:
        expression: Such as `*/5 * * * *`.
        timezone: A name of the IANA database, such as `Europe/Berlin`.

    Raises:
        ConfigError: The expression is none, it is never due, or the time zone is not known.
    """

    by_wall_clock = True

    def __init__(self, expression: str, timezone: str = "UTC") -> None:
        self._expression = expression
        self.fixed_time = not any(field.startswith("*") for field in expression.split()[-5:-3])  # minute and hour
        try:
            self._zone = datetime.UTC if timezone == "UTC" else zoneinfo.ZoneInfo(timezone)
        except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError) as error:
            raise ConfigError(
                f"time zone {timezone!r} is not known on this machine",
                hint='expected a name such as "Europe/Berlin"; the package tzdata brings them all',
            ) from error
        try:
            self.first(0.0)
        except (cronsim.CronSimError, StopIteration, ValueError) as error:  # `int` refuses some digits and lengths
            why = str(error) or "it is never due"
            raise ConfigError(
                f"cron={expression!r}: {why}",
                hint='expected minute, hour, day of month, month and day of week: "*/5 * * * *"',
            ) from error

    def __str__(self) -> str:
        return f"{self._expression} {self._zone}"

    def first(self, now: float) -> float:
        return next(self._ticks(now))

    def after(self, due: float, now: float) -> tuple[float, int]:
        missed = 0
        for at in self._ticks(due):
            if at > now:
                return at, missed
            missed += 1
            if missed == _MISSED_MAX:
                break
        return self.first(max(due, now)), missed

    def _ticks(self, now: float) -> Iterator[float]:
        """Yield the due times after `now`, in strictly increasing order."""
        start = datetime.datetime.fromtimestamp(now, self._zone)
        for tick in cronsim.CronSim(self._expression, start.replace(tzinfo=None) if self.fixed_time else start):
            at = self._first_reached(tick) if self.fixed_time else tick.timestamp()
            if at > now:  # in a repeated hour, the first pass lies in the past
                now = at
                yield at

    def _first_reached(self, local: datetime.datetime) -> float:
        """Return when the zone's clocks first show `local`, or jump over it."""
        local = local.replace(tzinfo=self._zone, fold=0)
        while local.timestamp() > local.replace(fold=1).timestamp():  # true only of a skipped time: PEP 495
            local = local.replace(second=0) + datetime.timedelta(minutes=1)
        return local.timestamp()
