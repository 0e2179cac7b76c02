"""Incremental reindexing of one name's stored tasks, after its per-key limits change. Pure.

A pass recomputes each unfinished task's `per` key and queue position, and clamps the keys' cooldowns. It also derives
added and changed unique keys. It works in small batches, so that the leader stays responsive. A name's first pass
also runs the migration of its `entered/` index.
"""

import itertools
from collections.abc import Iterator
from typing import Final

from fdn.migrations.tasks import rebuild_entered_index
from fdn.services.tasks.decisions.key_limits import KeyLimits
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.decisions.unique_keys import UniqueKeys
from fdn.services.tasks.records import TaskRecord, position_of
from fdn.services.tasks.requests import TaskState

__all__ = ("Reindexer",)

_BATCH_MAX: Final = 256


class Reindexer:
    """Runs a reindexing pass until `QueueRow.is_lined_up` and `QueueRow.is_listed` are set.

    `is_lined_up` means that the keys and queue positions match the policy. `is_listed` means that the `entered/` index
    is complete.
    """

    def __init__(self, store: TaskStore, keys: KeyLimits, unique: UniqueKeys) -> None:
        self._store = store
        self._keys = keys
        self._unique = unique
        self._now = 0.0  # of the present step
        self._work: Iterator[None] | None = None

    def restart(self) -> None:
        """Start a new pass, because the per-key limits have changed."""
        self._store.row.is_lined_up = False
        self._work = None

    def step(self, now: float) -> bool:
        """Process one batch, and return whether work is left."""
        row = self._store.row
        if row.is_lined_up:
            return False
        self._now = now
        self._work = self._work or self._reindex(now)
        if len(list(itertools.islice(self._work, _BATCH_MAX))) == _BATCH_MAX:
            return True
        row.is_lined_up = row.is_listed = self._store.is_changed = True
        return False

    def _reindex(self, now: float) -> Iterator[None]:
        """Do one pass. Each `yield` marks one unit of work, at which `step` may suspend the pass."""
        store = self._store
        for record in list(store.held.values()):
            self._apply_policy(record)
        yield from self._unique.rekey(lambda: self._now)
        if not store.row.is_listed:
            yield from rebuild_entered_index(store, self._each("scheduled"))
        for record in self._each("scheduled"):
            self._apply_policy(record)
            yield
        for record in self._each("waiting", position_of(store.row.stamp + 1)):
            self._apply_policy(record)
            yield
        key = ""
        # A "rest" row holds the end of a key's cooldown.
        while keys := store.row_ids("rest", key, _BATCH_MAX):
            for key in keys:
                self._keys.clamp_cooldown(key, now)
                yield

    def _apply_policy(self, record: TaskRecord) -> None:
        self._keys.apply_policy(record)
        if not record.unique and self._store.row.policy.unique is not None:
            self._unique.add_key(self._store.get(record.id) or record, self._now)  # the record may have moved

    def _each(self, state: TaskState, end: str = "~") -> Iterator[TaskRecord]:
        """Yield the tasks of a state. Each record is read just in time, because it may change between two steps."""
        after = ""
        while positions := self._store.positions(state, _BATCH_MAX, after and after + "\0", end, is_ascending=True):
            for after in positions:
                if (record := self._store.at(after)) is not None and record.state == state:
                    yield record
