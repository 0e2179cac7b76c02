"""Numbers that all nodes count on."""

import asyncio

from fdn.consensus.machine import Add
from fdn.coordination.kv import Kv
from fdn.durations import Duration
from fdn.errors import BadRequest

__all__ = ("Counter", "Sequence")


class Counter:
    """A number in the key-value store, under `fdn.counter/NAME`: nothing added is lost, and nothing counts twice.

    Each `add` goes through consensus. For figures that are only looked at, a metric costs nothing.

    Args:
        kv: This node's.
        name: Its name.
    """

    def __init__(self, kv: Kv, name: str) -> None:
        self._kv = kv
        self._key = f"fdn.counter/{name}"

    def __repr__(self) -> str:
        return f"<counter {self._key!r}>"

    async def add(self, amount: int = 1, *, timeout: Duration | None = None) -> int:
        """Add to it, and return what it is then. It begins with 0.

        Raises:
            Error: As `Kv.put`.
        """
        result = await self._kv.txn(then=[Add(self._key, amount)], timeout=timeout)
        return int(result.rows[0][0].value)

    async def get(self, *, timeout: Duration | None = None) -> int:
        """What it is.

        Raises:
            Error: As `Kv.get`.
        """
        row = await self._kv.get(self._key, timeout=timeout)
        return 0 if row is None else int(row.value)


class Sequence:
    """Numbers that nobody else gets: 1, 2, 3 and so on, with gaps where a node stopped before it used all of its own.

    Args:
        kv: This node's.
        name: The same on all nodes; it shares its number with the `Counter` of this name.
        block: How many this node takes at a time. 1 gives them out in order over all nodes, and asks each time.
    """

    def __init__(self, kv: Kv, name: str, block: int = 100) -> None:
        if block < 1:
            raise BadRequest(f"block={block}", hint="expected 1 or more")
        self._counter = Counter(kv, name)
        self._block = block
        self._left = iter(range(0))
        self._taking = asyncio.Lock()  # who comes meanwhile has his of the same block

    def __repr__(self) -> str:
        return f"<sequence {self._counter._key!r} block={self._block}>"

    async def next(self) -> int:
        """The next one of this node.

        Raises:
            Error: As `Kv.put`.
        """
        if self._block == 1:
            return await self._counter.add()
        async with self._taking:
            for number in self._left:
                return number
            last = await self._counter.add(self._block)
            self._left = iter(range(last - self._block + 1, last + 1))
            return next(self._left)
