"""Incremental reindexing of one name's stored tasks, after its per-key limits or the leader's version change. Pure.

A pass recomputes each unfinished task's `per` key and queue position, repairs the `entered/` index, and clamps the
keys' cooldowns. It works in small batches, so that the leader stays responsive.

Two flags in the name's `QueueRow` record that a pass is complete. A leader of an earlier version drops both flags when
it rewrites the row, so the next leader of this version starts a new pass.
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
    """Runs a reindexing pass until `QueueRow.is_lined_up` and `QueueRow.is_listed` are set."""

    def __init__(self, ledger: TaskLedger, keys: KeyLimits) -> None:
        self._ledger = ledger
        self._keys = keys
        self._work: Iterator[None] | None = None

    def restart(self) -> None:
        """Start a new pass, because the per-key limits have changed."""
        self._ledger.row.is_lined_up = False
        self._work = None

    def step(self, now: float) -> bool:
        """Process one batch, and return whether work is left."""
        row = self._ledger.row
        if row.is_lined_up:
            return False
        self._work = self._work or self._reindex(now)
        if len(list(itertools.islice(self._work, _BATCH_MAX))) == _BATCH_MAX:
            return True
        row.is_lined_up = row.is_listed = self._ledger.is_changed = True
        return False

    def _reindex(self, now: float) -> Iterator[None]:
        """Do one pass. Each `yield` marks one unit of work, at which `step` may suspend the pass."""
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
        """Yield the tasks of a state. Each record is read just in time, because it may change between two steps."""
        after = ""
        while positions := self._ledger.positions(state, _BATCH_MAX, after and after + "\0", end, is_rising=True):
            for after in positions:
                if (record := self._ledger.at(after)) is not None and record.state == state:
                    yield record
