"""The stored progress of a singleton timer: when its first unfinished run is due.

The holder of the timer writes the row after each run. A successor reads it, and makes up a run that nobody finished.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from fdn.errors import Conflict, Error
from fdn.repetition import repeat
from fdn.warnings.log import WarningLog
from fdn.warnings.work import DUE_RUN_DROPPED

if TYPE_CHECKING:
    from fdn.coordination.key_value.kv import Guarding, Kv

__all__ = ("NextRun", "TimerProgress")

_log = logging.getLogger("fdn.runtime.timers")
_T = TypeVar("_T")
_RETRY_S: Final = 1.0


class NextRun(msgspec.Struct, frozen=True):
    """The row `fdn.every/NAME`.

    Attributes:
        schedule: The schedule that `due` belongs to. A timer with another schedule ignores the row.
        due: Seconds since 1970.
        tries: The number of holders that have begun to make up this run.
    """

    schedule: str
    due: float
    tries: int = 0


class TimerProgress:
    """Reads and writes one timer's row. Without a majority, both wait until the caller is cancelled.

    Args:
        name: The timer's name.
        schedule: The text of the timer's schedule.
        kv: Returns the key-value store.
        may_write: Whether all members write the row. A holder of version 0.1.0 would leave it stale.
        warnings: The node's warnings.
    """

    def __init__(
        self, name: str, schedule: str, kv: "Callable[[], Kv]", may_write: Callable[[], bool], warnings: WarningLog
    ) -> None:
        self._name = name
        self._key = f"fdn.every/{name}"
        self._schedule = schedule
        self._kv = kv
        self._warnings = warnings
        self._may_write = may_write
        self._hold: Guarding | None = None
        self._has_warned = False

    async def read(self, hold: "Guarding", now: float) -> NextRun | None:
        """Return the row as the holder of `hold`, which fences all later writes."""
        self._hold = hold
        row = await self._patiently(lambda: self._kv().get(self._key, returns=NextRun))
        if row is None or row.schedule == self._schedule:
            return row
        if row.due < now:
            detail = f"the new schedule drops an overdue run of the schedule {row.schedule}"
            self._warnings.warn(DUE_RUN_DROPPED, f"timer {self._name}", detail)
        return None

    async def write(self, due: float, tries: int = 0) -> None:
        """Store when the next run is due."""
        if self._may_write():
            row = NextRun(self._schedule, due, tries)
            await self._patiently(lambda: self._kv().put(self._key, row, guard=self._hold))

    async def _patiently(self, request: Callable[[], Awaitable[_T]]) -> _T | None:
        try:
            return await repeat(request, _RETRY_S)
        except Conflict:  # the lease has ended, and the successor owns the row
            return None
        except Error as error:
            if not self._has_warned:
                _log.warning("timer %s cannot keep its progress, and may lose a run: %s", self._name, error)
            self._has_warned = True
            return None
