"""Brings the stored tasks of one name in line with changed options, a few tasks in each step. Pure.

A leader of an earlier version drops the two marks in the name's row, so its successor begins again.
"""

import itertools
from collections.abc import Iterator
from typing import Final

from fdn.services.tasks.decisions.keys import KeyLimits
from fdn.services.tasks.decisions.ledger import TaskLedger
from fdn.services.tasks.records import TaskRecord, position_of
from fdn.services.tasks.requests import TaskState

__all__ = ("Reindexer",)

_BATCH_MAX: Final = 256


class Reindexer:
    """Works until `QueueRow.is_lined_up` and `QueueRow.is_listed` hold."""

    def __init__(self, ledger: TaskLedger, keys: KeyLimits) -> None:
        self._ledger = ledger
        self._keys = keys
        self._work: Iterator[None] | None = None

    def restart(self) -> None:
        """Begin again, because the limits of the keys have changed."""
        self._ledger.row.is_lined_up = False
        self._work = None

    def step(self, now: float) -> bool:
        """Do a bounded share of the work, and return whether some is left."""
        row = self._ledger.row
        if row.is_lined_up:
            return False
        self._work = self._work or self._reindex(now)
        if len(list(itertools.islice(self._work, _BATCH_MAX))) == _BATCH_MAX:
            return True
        row.is_lined_up = row.is_listed = self._ledger.is_changed = True
        return False

    def _reindex(self, now: float) -> Iterator[None]:
        ledger = self._ledger
        for record in list(ledger.held.values()):
            self._keys.follow_options(record)
        position = ""
        while not ledger.row.is_listed and (positions := ledger.entered(_BATCH_MAX, position)):
            for position in positions:
                ledger.unlist_if_stale(position)
                yield
        for record in self._each("scheduled"):
            ledger.list_scheduled(record)
            self._keys.follow_options(record)
            yield
        for record in self._each("waiting", position_of(ledger.row.stamp + 1)):
            self._keys.follow_options(record)
            yield
        key = ""
        while keys := ledger.row_ids("rest", key, _BATCH_MAX):
            for key in keys:
                self._keys.bound_rest(key, now)
                yield

    def _each(self, state: TaskState, end: str = "~") -> Iterator[TaskRecord]:
        """Yield the tasks of a state. Each is read at its turn, because it may have changed since the last step."""
        after = ""
        while positions := self._ledger.positions(state, _BATCH_MAX, after and after + "\0", end, is_rising=True):
            for after in positions:
                if (record := self._ledger.at(after)) is not None and record.state == state:
                    yield record
