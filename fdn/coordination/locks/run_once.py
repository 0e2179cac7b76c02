"""`once`: runs a function once in the cluster, and stores its result."""

from collections.abc import Awaitable, Callable

from fdn.coordination.key_value.kv import Kv
from fdn.coordination.locks.lock import Lock
from fdn.values.raw_values import bytes_of

__all__ = ("once",)


async def once(kv: Kv, lock: Lock, name: str, work: Callable[[], Awaitable[bytes | str]]) -> bytes:
    """Return the result of the first successful run of `work`. It is kept under `fdn.once/NAME` in the key-value store.

    If it raises, or its node dies, the next caller runs it. So `work` must be safe to repeat after a partial run.

    Args:
        kv: This node's.
        lock: Held while it is done.
        name: The cluster-wide name of the work.
        work: What is to be done.

    Raises:
        DeadlineExceeded: Another node does it, and was not done in time.
        Conflict: The lock was lost meanwhile, and another node may be running it.
        Error: As `Kv.put`.
    """
    key = f"fdn.once/{name}"
    row = await kv.get(key)
    if row is None:
        async with await lock.acquire() as held:
            row = await kv.get(key)
            if row is None:
                result = bytes_of(await work(), "return bytes or a string from the work")
                await kv.put(key, result, guard=held)
                return result
    return row.value
