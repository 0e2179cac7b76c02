"""The stored progress of a singleton timer: the due time of its first unfinished run.

The timer's holder, the node that has won its election, writes this metadata record after each run. A successor reads
it, and catches up on a run that no holder finished. The hold fences each write, so a former holder cannot overwrite its
successor's progress.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from fdn.errors import Conflict, Error
from fdn.system_requests.retry import with_retries

if TYPE_CHECKING:
    from fdn.coordination.key_value.kv import Guarding, Kv

__all__ = ("NextRun", "TimerProgress")

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_RETRY_S: Final = 1.0


class NextRun(msgspec.Struct, frozen=True):
    """The metadata record `fdn.every/NAME`.

    Attributes:
        schedule: The schedule that `due` belongs to. A timer with another schedule only makes up an overdue run.
        due: Seconds since 1970.
        tries: The number of holders that have begun to catch up on this run.
    """

    schedule: str
    due: float
    tries: int = 0


class TimerProgress:
    """Reads and writes one timer's `NextRun`. Without a majority, both wait until the caller is cancelled.

    Args:
        name: The timer's name.
        schedule: The text of the timer's schedule.
        kv: Returns the key-value store.
    """

    def __init__(self, name: str, schedule: str, kv: "Callable[[], Kv]") -> None:
        self._name = name
        self._key = f"fdn.every/{name}"
        self._schedule = schedule
        self._kv = kv
        self._hold: Guarding | None = None
        self._has_warned = False

    async def read(self, hold: "Guarding", now: float) -> NextRun | None:
        """Return the stored progress if it is overdue or has this schedule. `hold` fences all later writes."""
        self._hold = hold
        next_run = await self._with_retry(lambda: self._kv().get(self._key, returns=NextRun))
        if next_run is not None and (next_run.schedule == self._schedule or next_run.due <= now):
            return next_run
        return None

    async def write(self, due: float, tries: int = 0) -> None:
        """Store when the next run is due."""
        next_run = NextRun(self._schedule, due, tries)
        await self._with_retry(lambda: self._kv().put(self._key, next_run, guard=self._hold))

    async def _with_retry(self, request: Callable[[], Awaitable[_T]]) -> _T | None:
        """Retry a request through outages. Return None if it fails for another reason, which is logged once."""
        try:
            return await with_retries(request, _RETRY_S)
        except Conflict:  # the lease has ended, and the successor owns the record
            return None
        except Error as error:
            if not self._has_warned:
                _log.warning("timer %s cannot keep its progress, and may lose a run: %s", self._name, error)
            self._has_warned = True
            return None
