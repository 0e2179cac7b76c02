"""Cluster-wide counters and sequences."""

import asyncio
import os
from typing import Final

from fdn.consensus.machine import Add, Compare, Operator, Property, Put
from fdn.coordination.key_value.kv import Kv
from fdn.errors import BadRequest
from fdn.system_requests.handle import Handle
from fdn.values.durations import Duration
from fdn.values.raw_values import COUNTER_PREFIX, SEQUENCE_MARK

__all__ = ("COUNTER_PREFIX", "RESTORED_MIN", "Counter", "Sequence")

RESTORED_MIN: Final = 2**50  # only a restore or a recovery makes revisions this large


class Counter(Handle):
    """A cluster-wide atomic counter, stored under the key `fdn.counter/NAME`.

    Each `add` passes through consensus, and applies once. Use a metric for values that you only monitor. Methods raise
    the errors of `fdn.Kv`.
    """

    def __init__(self, kv: Kv, name: str) -> None:
        self._kv = kv
        self._name = name
        self._key = f"{COUNTER_PREFIX}{name}"
        self._mark = self._key + SEQUENCE_MARK  # exists once a sequence has drawn from this counter

    def __repr__(self) -> str:
        return f"<counter {self._key!r}>"

    async def add(self, amount: int = 1, *, timeout: Duration | None = None) -> int:
        """Add `amount`, and return the new value. A counter starts at 0.

        Raises:
            BadRequest: A sequence has drawn numbers under this name.
        """
        result = await self._kv.txn(await self._if_unmarked(timeout), [Add(self._key, amount)], timeout=timeout)
        if not result.succeeded:
            raise BadRequest(
                f"the counter {self._name!r} holds the numbers of the sequence of that name",
                hint="give the counter another name; add to it only to seed the sequence, before the first number",
            )
        return int(result.rows[0][0].value)

    async def _if_unmarked(self, timeout: Duration | None) -> list[Compare]:
        """Return the condition that no sequence has drawn. The permissions of an older member do not know the mark."""
        is_confirmed = await self._kv._port.may_note(timeout)
        return [Compare(self._mark, Property.VERSION, Operator.EQUAL, 0)] if is_confirmed else []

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
        counter = self._counter
        draw = Add(counter._key, self._block)
        when = await counter._if_unmarked(None)
        result = await counter._kv.txn(when, [draw, Put(counter._mark, b"")] if when else [draw], [draw])
        entry = result.rows[0][0]
        return int(entry.value) + (entry.created if entry.created >= RESTORED_MIN else 0)
