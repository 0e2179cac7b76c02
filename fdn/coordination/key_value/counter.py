"""Cluster-wide counters and sequences."""

import asyncio
import os
from typing import Final

from fdn.consensus.machine import Add, KeyValue
from fdn.coordination.key_value.kv import Kv
from fdn.errors import BadRequest
from fdn.system_requests.handle import Handle
from fdn.values.durations import Duration
from fdn.warnings.state import COUNTER_SHARES_SEQUENCE

__all__ = ("COUNTER_PREFIX", "RESTORED_MIN", "Counter", "Sequence")

COUNTER_PREFIX: Final = "fdn.counter/"
RESTORED_MIN: Final = 2**50  # only a restore or a recovery makes revisions this large
_SEQUENCES_MAX: Final = 4096  # the sequences whose last block one node or client remembers


class Counter(Handle):
    """A cluster-wide atomic counter, stored under the key `fdn.counter/NAME`.

    Each `add` passes through consensus, and applies once. Use a metric for values that you only monitor. Methods raise
    the errors of `fdn.Kv`.
    """

    def __init__(self, kv: Kv, name: str) -> None:
        self._kv = kv
        self._name = name
        self._key = f"{COUNTER_PREFIX}{name}"
        # The row after the last reservation of each sequence of this node or client, by key.
        self._reserved: dict[str, KeyValue] = kv._port.cached_handle(Sequence, lambda _: {})

    def __repr__(self) -> str:
        return f"<counter {self._key!r}>"

    async def add(self, amount: int = 1, *, timeout: Duration | None = None) -> int:
        """Add `amount`, and return the new value. A counter starts at 0."""
        entry = await self._increment(amount, timeout)
        if (reserved := self._reserved.get(self._key)) is not None and reserved.created == entry.created:
            detail = "its value includes the numbers of the sequence of this name"
            self._kv._port.warnings.warn(COUNTER_SHARES_SEQUENCE, f"counter {self._name}", detail)
        return int(entry.value)

    async def _increment(self, amount: int, timeout: Duration | None = None) -> KeyValue:
        return (await self._kv.txn(then=[Add(self._key, amount)], timeout=timeout)).rows[0][0]

    async def get(self, *, timeout: Duration | None = None) -> int:
        """Return the current value."""
        entry = await self._kv.get(self._key, timeout=timeout)
        return 0 if entry is None else int(entry.value)


class Sequence(Handle):
    """A generator of unique numbers from 1. A stopped process leaves the rest of its block as a gap.

    After a restore or a recovery, the numbers exceed all numbers of the former cluster.
    """

    _NEEDS_LOCK = True

    def __init__(self, kv: Kv, name: str, block: int = 100) -> None:
        if block < 1:
            raise BadRequest(f"block={block}", hint="expected 1 or more")
        self._counter = Counter(kv, name)
        self._block = block
        self._left = iter(range(0))
        self._pid = 0  # the process that has reserved `_left`; a forked child must not repeat those numbers
        self._taking = asyncio.Lock()  # concurrent callers draw from the same new block

    def __repr__(self) -> str:
        return f"<sequence {self._counter._key!r} block={self._block}>"

    async def next(self) -> int:
        """Return the next number. Reserving a block can raise the errors of `fdn.Kv`."""
        if self._block == 1:
            return await self._reserve()
        async with self._taking:
            # Take the next number of the block, if one is left.
            for number in self._left if self._pid == os.getpid() else ():
                return number
            last = await self._reserve()
            self._left = iter(range(last - self._block + 1, last + 1))
            self._pid = os.getpid()
            return next(self._left)

    async def _reserve(self) -> int:
        """Return the last number of a new block. A key that was created after a restore counts from its revision."""
        entry = await self._counter._increment(self._block)
        self._note_reservation(entry)
        return int(entry.value) + (entry.created if entry.created >= RESTORED_MIN else 0)

    def _note_reservation(self, entry: KeyValue) -> None:
        """Remember a reservation, and warn if a subtraction has made its block overlap an earlier one."""
        counter = self._counter
        earlier = counter._reserved.get(counter._key)
        is_later = earlier is not None and earlier.created == entry.created and earlier.modified < entry.modified
        # Each earlier write but a seeding one has added at least 1. A process that has never drawn can check that too.
        drawn = max(entry.version - 2, int(earlier.value) if earlier is not None and is_later else 0)
        if 0 <= int(entry.value) - self._block < drawn:
            detail = "it repeats numbers, because the counter of this name was lowered"
            counter._kv._port.warnings.warn(COUNTER_SHARES_SEQUENCE, f"sequence {counter._name}", detail)
        if len(counter._reserved) >= _SEQUENCES_MAX:
            counter._reserved.clear()
        counter._reserved[counter._key] = entry
