"""Counters, sets and maps that every node may change at once, cut off or not, and that end up equal on all."""

from collections.abc import Awaitable, Callable
from typing import Any

__all__ = ("Eventual", "EventualCounter", "EventualMap", "EventualSet")

Ask = Callable[[str, dict[str, Any], float | None], Awaitable[Any]]


class Eventual:
    """Data that is on every member, changed and read on this one without asking anybody: `node.eventual`.

    ```python
    await node.eventual.counter("visits").add()
    await node.eventual.set("online").add("ada")
    await node.eventual.map("flags").put("banner", "on")
    ```

    Guaranteed: it works on a node that is cut off, or alone. A change is on this node's disk when it returns, if the
    node has a `data_dir`; without one it is lost if the node dies before it has told anybody. Whoever is connected
    hears of it at once, everybody else after healing; when nothing changes any more, all hold the same.

    Not guaranteed: that others know already, or that all see changes in one order. Nothing may depend on being the only
    one: two nodes can both find a name free and take it. `node.kv`, locks and counters of the cluster are for that, and
    refuse when they cannot promise it.

    Args:
        ask: Asks this node's control plane.
    """

    def __init__(self, ask: Ask) -> None:
        self._ask = ask

    def __repr__(self) -> str:
        return "<CRDTs: counter, set, map>"

    def counter(self, name: str) -> "EventualCounter":
        """A number that all add to."""
        return EventualCounter(self._ask, "counter", name)

    def set(self, name: str) -> "EventualSet":
        """Elements that all add and discard."""
        return EventualSet(self._ask, "set", name)

    def map(self, name: str) -> "EventualMap":
        """Keys with values; the last writer wins."""
        return EventualMap(self._ask, "map", name)


class _Object:
    def __init__(self, ask: Ask, kind: str, name: str) -> None:
        self._ask = ask
        self._fields = {"kind": kind, "name": name}

    def __repr__(self) -> str:
        return f"<eventual {self._fields['kind']} {self._fields['name']!r}>"

    async def _change(self, **fields: Any) -> None:
        await self._ask("fdn.eventual.change", self._fields | fields, None)

    async def _read(self, **fields: Any) -> Any:
        return await self._ask("fdn.eventual.read", self._fields | fields, None)


class EventualCounter(_Object):
    """See `Eventual`: nothing added is lost or counts twice, but `value` is what this node knows. It may go down again
    when somebody has subtracted: a limit that must not be passed needs `node.counter` or a semaphore.
    """

    async def add(self, amount: int = 1) -> None:
        """Add to it; a negative amount subtracts.

        Raises:
            Overloaded: There is no room for another counter.
        """
        await self._change(amount=amount)

    async def value(self) -> int:
        """The sum of all that this node has heard of."""
        value: int = await self._read()
        return value


class EventualSet(_Object):
    """See `Eventual`: of one who adds an element and one who discards it at the same time, the one who adds wins."""

    async def add(self, element: str) -> None:
        """Add an element. Idempotent.

        Raises:
            Overloaded: There is no room for another one.
        """
        await self._change(key=element)

    async def discard(self, element: str) -> None:
        """Remove an element as far as this node has heard of it. Idempotent."""
        await self._change(key=element, gone=True)

    async def has(self, element: str) -> bool:
        """Whether this node knows that it is there."""
        return bool(await self._read(key=element))

    async def elements(self) -> set[str]:
        """All elements that this node knows."""
        return {*await self._read()}


class EventualMap(_Object):
    """See `Eventual`: of several who write a key, the last one wins, and what the others wrote is lost. Who is last is
    decided by hybrid clocks: whoever has seen a value and writes is later; else the clocks of the machines say.
    """

    async def put(self, key: str, value: bytes | str) -> None:
        """Set a key.

        Raises:
            Overloaded: There is no room for another one, or the value is too large.
        """
        await self._change(key=key, value=value)

    async def delete(self, key: str) -> None:
        """Remove a key. Idempotent."""
        await self._change(key=key, gone=True)

    async def get(self, key: str) -> bytes | None:
        """A key's value as this node knows it, or None."""
        found: dict[str, bytes] = await self._read(key=key)
        return found.get(key)

    async def items(self) -> dict[str, bytes]:
        """All keys and values that this node knows."""
        return dict(await self._read())
