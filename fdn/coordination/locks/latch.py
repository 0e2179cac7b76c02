"""Gates and countdown latches, which block callers until something is ready."""

from fdn.consensus.machine import ABSENT, Add, Compare, Get, Operator, Property, Put
from fdn.coordination.key_value.kv import Kv
from fdn.handle import Handle
from fdn.values.durations import Duration

__all__ = ("Gate", "Latch")


class Latch(Handle):
    """A countdown latch, stored under the key `fdn.latch/NAME`. It opens at zero, and stays open.

    Each countdown applies once. If a participant dies before counting down, the waiters time out. Use `fdn.Barrier` to
    discount dead participants. Methods raise the errors of `fdn.Kv`.
    """

    def __init__(self, kv: Kv, name: str, count: int) -> None:
        self._kv = kv
        self._key = f"fdn.latch/{name}"
        self._count = count

    def __repr__(self) -> str:
        return f"<latch {self._key!r} count={self._count}>"

    async def count_down(self, *, timeout: Duration | None = None) -> int:
        """Subtract 1, and return the remaining count. The latch is open at 0 or less."""
        new = Compare(self._key, Property.VERSION, Operator.EQUAL, ABSENT)
        first = Put(self._key, b"%d" % (self._count - 1))
        result = await self._kv.txn([new], [first, Get(self._key)], [Add(self._key, -1)], timeout=timeout)
        return int(result.rows[-1][0].value)

    async def wait(self, *, timeout: Duration | None = None) -> None:
        """Wait until the latch is open, or raise `DeadlineExceeded` after `timeout`."""
        await self._kv.wait(
            self._key, lambda row: (self._count if row is None else int(row.value)) <= 0, timeout=timeout
        )

    async def reset(self) -> None:
        """Restore the initial count."""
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
        await self._kv.wait(self._key, lambda row: row is None, timeout=timeout)
