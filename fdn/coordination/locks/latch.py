"""Gates and countdown latches, which block callers until something is ready.

A countdown must count once, even if its caller repeats it after an error. So it writes a *receipt*, a key with a random
name, together with the decrement. A failed countdown leaves that name in `Latch._failed`, and the next countdown reuses
it.

`Latch._count_once` tries that transaction first. If its conditions fail, the cases are:

- The receipt exists: the failed countdown has taken effect, so nothing is subtracted.
- The latch is open, and this is a retry: the receipt may have been deleted at zero, so nothing is subtracted.
- The latch is open, and this is a new countdown: it subtracts without a receipt.
- The latch's key is missing: the first countdown creates it. A countdown that loses this race starts again.

The first countdown also stores its caller's count. A caller with a higher count adds the difference to the latch's
value, so the latch never opens for a caller before that caller's count is reached.
"""

import contextlib
import logging
from collections.abc import Sequence
from typing import Any, Final

from fdn.consensus.machine import ABSENT, Add, Compare, Delete, Get, Operator, Property, Put
from fdn.coordination.key_value.kv import Kv
from fdn.coordination.key_value.kv_validation import LATCH_COUNT_SUFFIX
from fdn.errors import BadRequest, Denied, Error
from fdn.system_requests.handle import Handle
from fdn.values.durations import Duration
from fdn.values.entropy import random_bytes

__all__ = ("Gate", "Latch")

_log = logging.getLogger(__name__)
_FAILED_MAX: Final = 4096  # the failed countdowns that one node or client remembers for their retry


class Latch(Handle):
    """A countdown latch, stored under the key `fdn.latch/NAME`. It opens at zero, and stays open.

    Each countdown applies once, also if its caller repeats it after an error. If a participant dies before counting
    down, the waiters time out. Use `fdn.Barrier` to discount dead participants. Methods raise the errors of `fdn.Kv`.
    """

    def __init__(self, kv: Kv, name: str, count: int) -> None:
        self._kv = kv
        self._key = f"fdn.latch/{name}"
        # A receipt is a key that deduplicates one countdown. Receipts exist only while the latch is closed.
        self._receipts = f"{self._key}/fdn.counted/"
        self._count_key = self._key + LATCH_COUNT_SUFFIX
        self._count = count
        # the latch's key, by the receipt of a failed countdown
        self._failed: dict[str, str] = kv._port.cached_handle(Latch, lambda _: {})

    def __repr__(self) -> str:
        return f"<latch {self._key!r} count={self._count}>"

    async def count_down(self, *, timeout: Duration | None = None) -> int:
        """Subtract 1, and return the remaining count. The latch is open at 0 or less.

        After an error, the next countdown of this node or client completes the failed one. So the two count once.
        """
        failed = self._take_failed()
        receipt = failed or self._receipts + random_bytes(8).hex()
        try:
            left, surplus = await self._count_once(receipt, is_retry=bool(failed), timeout=timeout)
            if left == 0:
                with contextlib.suppress(Error):  # `reset` deletes what is left
                    await self._kv.delete(self._receipts, prefix=True, timeout=timeout)
        except BaseException:
            self._note_failed(receipt)
            raise
        return left + surplus

    async def _count_once(self, receipt: str, *, is_retry: bool, timeout: Duration | None) -> tuple[int, int]:
        """Count down unless the receipt exists. Return the latch's value, and this caller's `_surplus`.

        An open latch keeps no receipts, so a retry leaves it as it is.
        """
        is_uncounted = Compare(receipt, Property.VERSION, Operator.EQUAL, ABSENT)
        when = [is_uncounted, Compare(self._key, Property.VALUE, Operator.GREATER, value=b"0")]
        then: list[Put | Add | Get] = [Put(receipt, b""), Add(self._key, -1), Get(self._count_key)]
        otherwise = [Get(receipt), Get(self._key), Get(self._count_key)]
        try:
            result = await self._kv.txn(when, then, otherwise, timeout=timeout)
        except Denied, BadRequest:  # a rule may allow only the latch's own key, and a key's length is limited
            return await self._count_without_receipt(timeout), 0
        receipts, entries, counts = result.rows
        if result.succeeded or (entries and (receipts or is_retry)):
            return int(entries[0].value), self._surplus(entries[0], counts)
        if entries:
            return await self._count_without_receipt(timeout), self._surplus(entries[0], counts)
        then = [Put(receipt, b""), self._first_countdown(), Put(self._count_key, b"%d" % self._count)]
        if (await self._kv.txn([self._is_new()], then, timeout=timeout)).succeeded:
            return self._count - 1, 0
        return await self._count_once(receipt, is_retry=is_retry, timeout=timeout)

    async def _count_without_receipt(self, timeout: Duration | None) -> int:
        then: list[Put | Get] = [self._first_countdown(), Get(self._key)]
        result = await self._kv.txn([self._is_new()], then, [Add(self._key, -1)], timeout=timeout)
        return int(result.rows[-1][0].value)

    def _surplus(self, entry: Any, counts: Sequence[Any]) -> int:
        """Return by how much this caller's count exceeds that of the first countdown, or 0 if that is unknown."""
        # The stored count outlives a deletion of the latch's key alone, so it counts only if it is as old as the key.
        return next((max(0, self._count - int(it.value)) for it in counts if it.modified == entry.created), 0)

    def _is_new(self) -> Compare:
        return Compare(self._key, Property.VERSION, Operator.EQUAL, ABSENT)

    def _first_countdown(self) -> Put:
        return Put(self._key, b"%d" % (self._count - 1))

    def _take_failed(self) -> str:
        """Return the receipt of a failed countdown, or an empty string. Only one thread can pop each receipt."""
        own = (receipt for receipt, key in self._failed.copy().items() if key == self._key)
        return next((receipt for receipt in own if self._failed.pop(receipt, None)), "")

    def _note_failed(self, receipt: str) -> None:
        self._failed[receipt] = self._key
        for oldest in list(self._failed)[:-_FAILED_MAX]:
            self._failed.pop(oldest, None)

    async def wait(self, *, timeout: Duration | None = None) -> None:
        """Wait until the latch is open, or raise `DeadlineExceeded` after `timeout`."""
        limit_s = self._kv._timeout(timeout)
        ends_at = self._kv._port.steady() + limit_s
        surplus = 0

        def is_open(entry: Any) -> bool:
            return (self._count if entry is None else int(entry.value) + surplus) <= 0

        if (entry := await self._kv.wait(self._key, is_open, timeout=limit_s)) is None:
            return
        with contextlib.suppress(Denied, BadRequest):  # such a latch has no stored count
            stored = await self._kv.get(self._count_key)
            surplus = self._surplus(entry, [] if stored is None else [stored])
        if surplus:
            text = "%r began with the count %d; pass one count everywhere, and reset the latch before its next use"
            _log.warning(text, self, self._count - surplus)
            await self._kv.wait(self._key, is_open, timeout=max(0.0, ends_at - self._kv._port.steady()))

    async def reset(self) -> None:
        """Restore the initial count."""
        try:
            await self._kv.txn(then=[Delete(self._key), Delete(self._count_key), Delete(self._receipts, prefix=True)])
        except Denied, BadRequest:  # such a latch has no receipts
            await self._kv.delete(self._key)


class Gate(Handle):
    """A gate that blocks waiters while it is closed, stored under the key `fdn.gate/NAME`.

    A gate starts open. It stays closed even if the closing process dies. Methods raise the errors of `fdn.Kv`.
    """

    def __init__(self, kv: Kv, name: str) -> None:
        self._kv = kv
        self._key = f"fdn.gate/{name}"

    def __repr__(self) -> str:
        return f"<gate {self._key!r}>"

    async def close(self) -> None:
        """Close the gate. Repeated calls are harmless."""
        await self._kv.put(self._key, b"")

    async def open(self) -> None:
        """Open the gate. Repeated calls are harmless."""
        await self._kv.delete(self._key)

    async def wait(self, *, timeout: Duration | None = None) -> None:
        """Wait until the gate is open, or raise `DeadlineExceeded` after `timeout`."""
        await self._kv.wait(self._key, lambda entry: entry is None, timeout=timeout)
