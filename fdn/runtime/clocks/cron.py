"""Cron schedules: computes the due times of a cron expression. The caller passes the time.

This is a separate module, so that apps without a cron timer do not pay for its imports.
"""

import datetime
import functools
import logging
import re
import zoneinfo
from collections.abc import Iterator
from typing import Final

import cronsim

from fdn.errors import ConfigError

__all__ = ("Cron", "plain_cron")

_log = logging.getLogger(__name__)
# missed runs that are counted, so that a month of suspension is not iterated second by second
_MISSED_MAX: Final = 1000
_NICKNAMES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_DAYS: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
# The fields from last to first, each with its number of values and the period after which it wraps around.
_FIELDS: Final = ((7, "week"), (12, "year"), (31, "month"), (24, "day"), (60, "hour"), (60, "minute"))


@functools.lru_cache(maxsize=1024)  # so each warning is logged once
def plain_cron(expression: str, *, is_stored: bool = False) -> str:
    """Expand nicknames such as `@daily` and wrapping ranges such as `sat-sun`, which `cronsim` cannot read.

    Log a warning for a step that gives uneven intervals, such as `*/7` for the minute.

    Raises:
        ConfigError: A step exceeds its field, such as `*/90` for the minute, and the expression is not `is_stored`.
    """
    if nickname := _NICKNAMES.get(expression.strip().lower()):
        return nickname
    fields = expression.split()
    for field, (size, period) in zip(reversed(fields), _FIELDS, strict=False):
        if not is_stored and (long := [it for it in re.findall(r"/([0-9]{1,9})\b", field) if int(it) > size]):
            raise ConfigError(
                f"cron={expression!r}: {field} starts again each {period}, so its runs cannot be {long[0]} apart",
                hint='write a period, such as "90m", in place of cron=',
            )
        step = int(found[1]) if (found := re.fullmatch(r"\*/([0-9]{1,9})", field)) else 0
        if step > size or (step and size % step and period in ("day", "hour", "minute")):
            text = "cron=%r: %s starts again each %s, so its runs are not %d apart; use a period for even intervals"
            _log.warning(text, expression, field, period, step)
    if len(fields) < 5:
        return expression
    last = [_unwrapped(fields[-2], _MONTHS, 1), _unwrapped(fields[-1], _DAYS, 0)]
    return expression if last == fields[-2:] else " ".join(fields[:-2] + last)


def _unwrapped(field: str, names: tuple[str, ...], first: int) -> str:
    """Replace each range that passes the end of `names` by the list of its values."""
    numbers = {name: at for at, name in enumerate(names)} | {str(at + first): at for at in range(len(names))}
    terms = field.split(",")
    for place, term in enumerate(terms):
        start, _, end = (numbers.get(it, -1) for it in term.lower().partition("-"))
        if start > end >= 0:
            terms[place] = ",".join(names[start:] + names[: end + 1])
    return ",".join(terms)


class Cron:
    """A schedule from a cron expression: minute, hour, day of month, month and day of week, after optional seconds.

    The semantics are those of Debian's cron, also when daylight saving time changes. A job at a fixed time that the
    change skips runs right after the change. A job in the repeated hour runs once.

    Args:
        expression: Such as `*/5 * * * *` or `@daily`.
        timezone: A name of the IANA database, such as `Europe/Berlin`.
        is_stored: Whether the cluster has stored the expression. It then continues, even with too long a step.

    Raises:
        ConfigError: The expression is invalid or never due, or the time zone is unknown.
    """

    by_wall_clock = True

    def __init__(self, expression: str, timezone: str = "UTC", *, is_stored: bool = False) -> None:
        self._expression = plain_cron(expression, is_stored=is_stored)
        minute_and_hour = self._expression.split()[-5:-3]
        # whether both minute and hour are fixed; only such a job follows the local time through a daylight saving
        # change
        self.fixed_time = not any(field.startswith("*") for field in minute_and_hour)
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
                hint='expected minute, hour, day of month, month and day of week, as in "*/5 * * * *"; or "@daily"',
            ) from error

    def __str__(self) -> str:
        return f"{self._expression} {self._zone}"

    def first(self, now: float) -> float:
        """Return the first due time after `now`."""
        return next(self._ticks(now))

    def after(self, due: float, now: float) -> tuple[float, int]:
        """Return the next due time after both `due` and `now`, and the number of due times missed between them."""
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
