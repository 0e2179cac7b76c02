"""`node.eventual`: counters, sets and maps (CRDTs) that every node may change, even in a network partition.

These handles only send requests. `fdn.coordination.leaderless` stores and replicates the data.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from fdn.system_requests.handle import Handle
from fdn.values.raw_values import bytes_of, valid_text

__all__ = ("Eventual", "EventualCounter", "EventualMap", "EventualSet")

SendRequest = Callable[[str, dict[str, Any], float | None], Awaitable[Any]]


class Eventual(Handle):
    """CRDTs that every member replicates: `node.eventual`. Reads and writes are local.

    ```python
    await node.eventual.counter("visits").add()
    await node.eventual.set("online").add("ada")
    await node.eventual.map("flags").put("banner", "on")
    ```

    A node with a `data_dir` holds a replica, so it can read and write while it is partitioned. Any other node uses the
    replica of such a member. A change is on that disk when the call returns. Connected members receive a change at
    once, and other members after the partition heals. All replicas converge.

    Members can see changes late and in different orders. Two nodes can both find a name free and take it. Use `node.kv`
    or a lock for uniqueness.
    """

    def __init__(self, ask: SendRequest) -> None:
        self._send_request = ask

    def __repr__(self) -> str:
        return "<CRDTs: counter, set, map>"

    def counter(self, name: str) -> "EventualCounter":
        """Return a CRDT counter."""
        return EventualCounter(self._send_request, "counter", name)

    def set(self, name: str) -> "EventualSet":
        """Return an add-wins CRDT set."""
        return EventualSet(self._send_request, "set", name)

    def map(self, name: str) -> "EventualMap":
        """Return a last-writer-wins CRDT map."""
        return EventualMap(self._send_request, "map", name)


class _CrdtHandle(Handle):
    def __init__(self, ask: SendRequest, kind: str, name: str) -> None:
        self._send_request = ask
        self._fields = {"kind": kind, "name": name}

    def __repr__(self) -> str:
        return f"<eventual {self._fields['kind']} {self._fields['name']!r}>"

    async def _change(self, **fields: Any) -> None:
        await self._send_request("fdn.eventual.change", self._fields | fields, None)

    async def _read(self, **fields: Any) -> Any:
        return await self._send_request("fdn.eventual.read", self._fields | fields, None)


class EventualCounter(_CrdtHandle):
    """A CRDT counter. Each change counts once, but the local value can be stale.

    Use `node.counter` or a semaphore to enforce a limit.
    """

    async def add(self, amount: int = 1) -> None:
        """Add `amount`, which may be negative.

        Raises:
            Overloaded: The CRDT store is full.
        """
        await self._change(amount=amount)

    async def value(self) -> int:
        """Return the sum of the changes that this node has received."""
        value: int = await self._read()
        return value


class EventualSet(_CrdtHandle):
    """A CRDT set of strings. An add wins over a concurrent discard."""

    async def add(self, element: str) -> None:
        """Add `element` to the set.

        Raises:
            Overloaded: The CRDT store is full.
        """
        await self._change(key=valid_text("the element", element))

    async def discard(self, element: str) -> None:
        """Remove `element`, if present. Adds that this node has not yet received survive."""
        await self._change(key=valid_text("the element", element), gone=True)

    async def has(self, element: str) -> bool:
        """Return whether the local replica contains `element`."""
        return bool(await self._read(key=valid_text("the element", element)))

    async def elements(self) -> set[str]:
        """All elements that this node knows."""
        return {*await self._read()}


class EventualMap(_CrdtHandle):
    """A last-writer-wins CRDT map.

    Hybrid logical clocks order the writes. A write wins over every value that its node has seen. Wall clocks decide
    between concurrent writes, and the losing values are discarded.
    """

    async def put(self, key: str, value: bytes | str) -> None:
        """Set `key` to `value`.

        Raises:
            Overloaded: The CRDT store is full, or the value is too large.
        """
        await self._change(key=valid_text("the key", key), value=bytes_of(value))

    async def delete(self, key: str) -> None:
        """Remove a key. Idempotent."""
        await self._change(key=valid_text("the key", key), gone=True)

    async def get(self, key: str) -> bytes | None:
        """A key's value as this node knows it, or None."""
        found: dict[str, bytes] = await self._read(key=valid_text("the key", key))
        return found.get(key)

    async def items(self) -> dict[str, bytes]:
        """All keys and values that this node knows."""
        return dict(await self._read())
