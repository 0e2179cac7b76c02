"""`once`: runs a function once in the cluster, and stores its result."""

from collections.abc import Awaitable, Callable

from fdn.consensus.machine import Compare, Operator, Property, Put
from fdn.coordination.key_value.kv import Kv
from fdn.coordination.locks.lock import Lock
from fdn.values.raw_values import bytes_of

__all__ = ("once",)


async def once(kv: Kv, lock: Lock, name: str, work: Callable[[], Awaitable[bytes | str | None]]) -> bytes:
    """Return the result of the first successful run of `work`. It is kept under `fdn.once/NAME` in the store.

    If `work` raises, or its node dies, the next caller runs it. So `work` must be safe to run again after a partial
    run.

    Args:
        kv: This node's key-value store.
        lock: Held while `work` runs.
        name: The cluster-wide name of the work.
        work: The function to run.

    Raises:
        DeadlineExceeded: Another node is running the work, and has not finished in time.
        Conflict: The lock was lost meanwhile, and another node may be running the work.
        Error: Any error that `Kv.put` raises.
    """
    key = f"fdn.once/{name}"
    entry = await kv.get(key)
    if entry is None:
        async with await lock.acquire() as held:
            entry = await kv.get(key)
            if entry is None:
                # No version is below 0, so this writes nothing. A cluster without a disk refuses it before the work.
                await kv.txn([Compare(key, Property.VERSION, Operator.LESS, 0)], [Put(key, b"")])
                returned = await work()
                result = b"" if returned is None else bytes_of(returned, "return bytes or a string from the work")
                await kv.put(key, result, guard=held)
                return result
    return entry.value
