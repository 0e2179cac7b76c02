"""Waiting for something to be ready: gates, and latches that are counted down."""

from fdn.consensus.machine import ABSENT, Add, Compare, Get, Operator, Property, Put
from fdn.coordination.kv import Kv
from fdn.durations import Duration

__all__ = ("Gate", "Latch")


class Latch:
    """Opens when it was counted down so often, and stays open; under `fdn.latch/NAME` in the key-value store.

    A countdown is never lost and never done twice; who dies before his own leaves the others waiting until their time
    is over. If all should wait for each other, and those who die be forgotten, take a `Barrier`.

    Args:
        kv: This node's.
        name: Its name.
        count: How often. All must say the same.
    """

    def __init__(self, kv: Kv, name: str, count: int) -> None:
        self._kv = kv
        self._key = f"fdn.latch/{name}"
        self._count = count

    def __repr__(self) -> str:
        return f"<latch {self._key!r} count={self._count}>"

    async def count_down(self, *, timeout: Duration | None = None) -> int:
        """Return how often is left, 0 or less when it is open.

        Raises:
            Error: As `Kv.put`.
        """
        new = Compare(self._key, Property.VERSION, Operator.EQUAL, ABSENT)
        first = Put(self._key, b"%d" % (self._count - 1))
        result = await self._kv.txn([new], [first, Get(self._key)], [Add(self._key, -1)], timeout=timeout)
        return int(result.rows[-1][0].value)

    async def wait(self, *, timeout: Duration | None = None) -> None:
        """Return when it is open.

        Raises:
            DeadlineExceeded: It was not in time.
            Error: As `Kv.get`.
        """
        await self._kv.wait(
            self._key, lambda row: (self._count if row is None else int(row.value)) <= 0, timeout=timeout
        )

    async def reset(self) -> None:
        """Begin anew.

        Raises:
            Error: As `Kv.put`.
        """
        await self._kv.delete(self._key)


class Gate:
    """Open until somebody closes it; under `fdn.gate/NAME` in the key-value store.

    It stays closed when whoever closed it dies: somebody has to open it.

    Args:
        kv: This node's.
        name: Its name.
    """

    def __init__(self, kv: Kv, name: str) -> None:
        self._kv = kv
        self._key = f"fdn.gate/{name}"

    def __repr__(self) -> str:
        return f"<gate {self._key!r}>"

    async def close(self) -> None:
        """Let nobody pass. Idempotent.

        Raises:
            Error: As `Kv.put`.
        """
        await self._kv.put(self._key, b"")

    async def open(self) -> None:
        """Let all pass. Idempotent.

        Raises:
            Error: As `Kv.put`.
        """
        await self._kv.delete(self._key)

    async def wait(self, *, timeout: Duration | None = None) -> None:
        """Return when it is open, at once if it is.

        Raises:
            DeadlineExceeded: It was not in time.
            Error: As `Kv.get`.
        """
        await self._kv.wait(self._key, lambda row: row is None, timeout=timeout)
